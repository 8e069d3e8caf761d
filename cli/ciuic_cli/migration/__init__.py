"""Conversion of other controllers' training jobs to DeepSeekJobs.

One reader for each kind reduces a manifest to a `source.Source`: its pod templates, its size and its policies. `job`
builds the DeepSeekJob from that.
"""

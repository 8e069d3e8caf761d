"""Sends alerts about job status changes to chat services, webhooks and Alertmanager.

`triggers` derives alerts from status changes and `dispatcher` routes them to receivers. For each receiver, `queue`
batches the alerts, `render` and `formats` build the request, and `sender` delivers it. `repeats` keeps
the alerts that Alertmanager must get again.
"""

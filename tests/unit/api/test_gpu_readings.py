"""Tests that the table of GPU readings fits the wire message, and that its summaries survive downsampling."""

from ciuic_api.gpu_readings import READINGS, summarize_gpus
from ciuic_api.history import downsample
from ciuic_api.records import GpuSample
from ciuic_api.wire.messages import GpuUsage


def test_each_reading_has_what_its_uses_need() -> None:
    for reading in READINGS:
        assert reading.field in GpuUsage.__struct_fields__
        assert bool(reading.metric) == bool(reading.statistics)


def test_downsampling_keeps_extremes_and_averages_the_rest() -> None:
    samples = []
    for time in range(120):
        gpu = GpuUsage(busy_percent=100 * (time % 2), temperature_celsius=90 if time == 1 else None)
        samples.append(GpuSample(time, summaries=summarize_gpus([gpu])))
    summaries = downsample(samples, 12)[0].summaries
    assert (summaries["min_busy_percent"], summaries["max_temperature_celsius"]) == (0, 90)
    assert 45 < summaries["mean_busy_percent"] <= 50

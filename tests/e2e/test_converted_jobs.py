"""A TrainJob, a JobSet and a Volcano job train in real pods after `convert`."""

import json

import pytest
import yaml

from tests.support.cluster.jobs import wait_until
from tests.support.cluster.stock_scripts import IMAGE
from tests.support.foreign_jobs import job_set, replicated_job, train_job, volcano_job

pytestmark = pytest.mark.suite("pods")

# Rank 0 pulls the weight toward 0 and rank 1 toward 2, so it ends at 1 only if they train together.
SCRIPT = """
import torch
import torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1, bias=False))
optimizer = torch.optim.SGD(model.parameters(), lr=0.25)
for _ in range(30):
    optimizer.zero_grad()
    (model(torch.ones(1)) - 2 * dist.get_rank()).square().sum().backward()
    optimizer.step()
print(f"{dist.get_world_size()} ranks have learned {model.module.weight.item():.2f}", flush=True)
dist.destroy_process_group()
"""


def container(options):
    command = ["sh", "-c", f'printf %s "$SCRIPT" > /tmp/train.py && torchrun {options} /tmp/train.py']
    return {"image": IMAGE, "command": command, "env": [{"name": "SCRIPT", "value": SCRIPT}]}


JOBS = {
    "TrainJob": train_job(container("")),
    "JobSet": job_set(
        replicated_job(
            container(
                "--nnodes=2 --node_rank=$JOB_COMPLETION_INDEX --master_addr=sft-workers-0-0.sft --master_port=3389"
            )
        )
    ),
    # The test cluster has no Volcano scheduler.
    "Volcano": volcano_job(
        container("--nnodes=$WORLD_SIZE --node_rank=$RANK --master_addr=$MASTER_ADDR --master_port=$MASTER_PORT"),
        schedulerName="default-scheduler",
    ),
}


@pytest.mark.parametrize("kind", JOBS)
def test_converted_job_trains(apply, deepseek, tmp_path, kind):
    file = tmp_path / "old.yaml"
    file.write_text(json.dumps({"kind": "List", "items": JOBS[kind]}))
    job = apply(yaml.safe_load(deepseek("convert", str(file)).stdout))
    assert job.wait_state("Complete")["attempt"] == 1
    wait_until("its last line", lambda: "2 ranks have learned 1.00" in job.log(), job.describe)

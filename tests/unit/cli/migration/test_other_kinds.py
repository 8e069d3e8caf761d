"""`convert` reads TrainJobs, JobSets and Volcano jobs, and refuses or names what it cannot carry over."""

import json

import pytest
from typer.testing import CliRunner

from ciuic_api.spec.loader import load_documents
from ciuic_cli.migration.job import convert_job
from deepseekjob.errors import ClientError
from tests.support.cli_apps import app
from tests.support.foreign_jobs import job_set, replicated_job, train_job, volcano_job

GPUS = {"limits": {"nvidia.com/gpu": 8}}
PLAIN = {"image": "team/sft:1", "command": ["torchrun", "train.py"]}
CONTAINER = PLAIN | {"resources": GPUS}
WORKERS = replicated_job(CONTAINER)


def convert(objects):
    job, notes = convert_job(objects[0], objects=objects)
    return job["spec"], notes


def with_runtime(**fields):
    job, runtime = train_job(CONTAINER)
    runtime["spec"] |= fields
    return [job, runtime]


def with_variable(**entry):
    return job_set(replicated_job(CONTAINER | {"env": [{"name": "A", **entry}]}))


@pytest.mark.parametrize(
    ("objects", "scheduling"),
    [
        (train_job(CONTAINER), None),
        (with_runtime(podGroupPolicy={"volcano": {}}), {"gangScheduler": "Volcano"}),
        (job_set(WORKERS), None),
        (volcano_job(CONTAINER, queue="gpu", minAvailable=2), {"gangScheduler": "Volcano", "queue": "gpu"}),
    ],
)
def test_typical_job_becomes_one_valid_job_without_notes(objects, scheduling):
    batch_job = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "prepare"}}
    text = json.dumps({"kind": "List", "items": [*objects, batch_job]})
    result = CliRunner().invoke(app, ["convert", "-"], input=text, catch_exceptions=False)
    job, copied = load_documents(result.stdout)
    spec = job["spec"]
    assert copied == batch_job and "# Review" not in result.stdout
    assert (spec["nodes"], spec["ranksPerNode"], spec.get("scheduling")) == (2, 8, scheduling)
    assert (spec["image"], spec["command"]) == (PLAIN["image"], PLAIN["command"])
    assert spec["podTemplate"]["spec"]["containers"] == [{"name": "trainer", "resources": GPUS}]


def test_train_job_overrides_its_patches_and_they_override_the_runtime():
    def variables(**values):
        return [{"name": name, "value": value} for name, value in values.items()]

    pod = {"nodeSelector": {"pool": "a"}, "containers": [{"name": "node", "env": variables(B="patch", C="patch")}]}
    jobs = [{"name": "node", "template": {"spec": {"template": {"spec": pod}}}}]
    objects = train_job(
        CONTAINER | {"env": variables(A="runtime", B="runtime", C="runtime")},
        trainer={"image": "team/sft:2", "env": variables(C="job"), "resourcesPerNode": {"limits": {"memory": "1Gi"}}},
        runtimePatches=[{"manager": "a", "trainingRuntimeSpec": {"template": {"spec": {"replicatedJobs": jobs}}}}],
    )
    before = json.dumps(objects)
    spec, notes = convert(objects)
    (container,) = spec["podTemplate"]["spec"]["containers"]
    assert container["env"] == variables(A="runtime", B="patch", C="job")
    assert container["resources"] == {"limits": {"nvidia.com/gpu": 8, "memory": "1Gi"}}
    assert (spec["image"], spec["podTemplate"]["spec"]["nodeSelector"], notes) == ("team/sft:2", {"pool": "a"}, [])
    assert json.dumps(objects) == before, "other jobs may use the runtime"


@pytest.mark.parametrize(
    ("trainer", "ranks"),
    [
        ({}, 1),
        ({"resourcesPerNode": {"requests": {"cpu": "2500m"}, "limits": {"cpu": 8}}}, 3),
        ({"resourcesPerNode": {"limits": {"cpu": 16, "nvidia.com/gpu": 4}}}, 4),
        ({"resourcesPerNode": GPUS, "numProcPerNode": 2}, 2),
    ],
)
def test_train_job_keeps_its_number_of_processes(trainer, ranks):
    assert convert(train_job(PLAIN, trainer=trainer))[0]["ranksPerNode"] == ranks


def test_job_set_gets_its_index_and_address_from_the_operator():
    script = "torchrun --node_rank=${JOB_COMPLETION_INDEX} --master_addr=sft-workers-0-0.sft a.py"
    spec, _ = convert(job_set(replicated_job(PLAIN | {"command": ["sh", "-c", script]})))
    assert spec["command"][-1] == "torchrun --node_rank=${NODE_RANK} --master_addr=$(MASTER_ADDR) a.py"


def test_index_within_one_of_several_jobs_is_not_the_node_rank():
    job = replicated_job(PLAIN | {"args": ["$(JOB_COMPLETION_INDEX)"]}) | {"replicas": 3}
    spec, notes = convert(job_set(job))
    assert (spec["nodes"], spec["args"]) == (6, ["$(JOB_COMPLETION_INDEX)"])
    assert "became one training" in notes[0] and "refers to JOB_COMPLETION_INDEX" in notes[1]


@pytest.mark.parametrize(
    ("objects", "run_policy", "restarts"),
    [
        (
            job_set(replicated_job(PLAIN, activeDeadlineSeconds=60), suspend=True, failurePolicy={"maxRestarts": 4}),
            {"suspend": True, "activeDeadlineSeconds": 60},
            4,
        ),
        (
            train_job(PLAIN, suspend=True, activeDeadlineSeconds=60),
            {"suspend": True, "activeDeadlineSeconds": 60},
            None,
        ),
        (volcano_job(PLAIN, maxRetry=0, ttlSecondsAfterFinished=0), {"ttlSecondsAfterFinished": 0}, 0),
    ],
)
def test_policies_are_carried_over(objects, run_policy, restarts):
    spec, _ = convert(objects)
    assert spec["runPolicy"] == run_policy
    assert spec.get("watchdog", {}).get("restarts", {}).get("max") == restarts


SPREAD = {"labelSelector": {"matchLabels": {"jobset.sigs.k8s.io/jobset-name": "sft"}}, "topologyKey": "rack"}
AFFINITY = {"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [SPREAD]}}}


@pytest.mark.parametrize(
    ("objects", "text"),
    [
        (train_job(PLAIN, trainer=PLAIN)[:1], "runtime torch is not in the input"),
        (train_job(PLAIN, podTemplateOverrides=[{}]), "spec.podTemplateOverrides was not"),
        (with_runtime(podGroupPolicy={"coscheduling": {}}), "runtime.spec.podGroupPolicy.coscheduling was not"),
        (job_set(WORKERS, failurePolicy={"rules": [{}]}), "spec.failurePolicy.rules was not"),
        (job_set(replicated_job(PLAIN, backoffLimit=0)), "replicatedJobs[0].template.spec.backoffLimit was not"),
        (job_set(replicated_job(PLAIN, pod=AFFINITY)), "refers to jobset.sigs.k8s.io/jobset-name"),
        (with_variable(valueFrom={"fieldRef": {"fieldPath": "metadata.labels['job-name']"}}), "refers to job-name"),
        (with_variable(value="sft-workers-0-1.sft"), "refers to sft-workers-0-1.sft"),
        (with_variable(value="$(MASTER_ADDR):80"), "expanded only in the command"),
        (volcano_job(PLAIN | {"args": ["/etc/volcano/master.host"]}), "refers to /etc/volcano"),
        (volcano_job(PLAIN | {"args": ["$(VC_TASK_INDEX)"]}), "refers to VC_TASK_INDEX"),
        (volcano_job(PLAIN | {"args": ["/etc/volcano/a $VC_WORKER_HOSTS"]}), "/etc/volcano, VC_WORKER_HOSTS"),
        (job_set(replicated_job(PLAIN, podFailurePolicy={"rules": [{}]})), "watchdog.exitCodeRules"),
        (volcano_job(PLAIN, worker={"workingDir": "/w"}), "use the setting of master"),
        (volcano_job(PLAIN, minAvailable=1), "spec.minAvailable was not"),
        (volcano_job(PLAIN, plugins={"ssh": []}), "spec.plugins.ssh was not"),
    ],
)
def test_what_is_lost_is_named(objects, text):
    _, (note,) = convert(objects)
    assert text in note


@pytest.mark.parametrize(
    ("objects", "message"),
    [
        (train_job(PLAIN)[:1], "kubectl get clustertrainingruntime torch"),
        (train_job(PLAIN, initializer={"dataset": {"storageUri": "hf://a/b"}}), "has an initializer"),
        (train_job(PLAIN, trainer={"command": ["tune", "run"]}), "adds the recipe"),
        (train_job(PLAIN, trainer={"numNodes": "two"}), "spec.trainer.numNodes"),
        (train_job(PLAIN, trainer={"resourcesPerNode": {"limits": {"cpu": "many"}}}), "limits.cpu"),
        (with_runtime(mlPolicy={"mpi": {}}), "mlPolicy.mpi"),
        (job_set(), "has no replicas"),
        (job_set(WORKERS, WORKERS), "same name"),
        (job_set(replicated_job(PLAIN, completions=8)), "8 completions"),
        (job_set(WORKERS, replicated_job(PLAIN | {"command": ["serve"]}, "driver")), "different images or commands"),
        (job_set(WORKERS | {"dependsOn": [{"name": "a", "status": "Complete"}]}), "waits for another Job"),
        (volcano_job(PLAIN, plugins={"mpi": []}), "spec.plugins.mpi"),
    ],
)
def test_job_without_an_equivalent_is_refused(objects, message):
    with pytest.raises(ClientError, match=message):
        convert(objects)


CLAIM = {"name": "cards", "resourceClaimTemplateName": "eight-cards"}


def get_pod(objects):
    return objects[0]["spec"]["replicatedJobs"][0]["template"]["spec"]["template"]["spec"]


def test_claims_of_a_train_job_join_those_of_its_runtime():
    job, runtime = train_job(PLAIN | {"resources": {"claims": [{"name": "nic"}]}})
    nic = {"name": "nic", "resourceClaimTemplateName": "rdma"}
    get_pod([runtime["spec"]["template"]])["resourceClaims"] = [nic]
    job["spec"]["trainer"] |= {"numProcPerNode": 8, "resourceClaimsPerNode": [CLAIM]}
    spec, notes = convert([job, runtime])
    pod = spec["podTemplate"]["spec"]
    assert (spec["accelerator"], spec["ranksPerNode"], pod["resourceClaims"]) == ("nvidia", 8, [nic, CLAIM])
    assert pod["containers"][0]["resources"] == {"claims": [{"name": "nic"}, {"name": "cards"}]}
    assert "not converted" not in str(notes)


def test_claims_that_are_not_converted_never_give_a_cpu_job():
    job, runtime = train_job(PLAIN)
    job["spec"]["resourceClaims"] = [CLAIM]
    with pytest.raises(ClientError, match=r"claims of spec\.resourceClaims cannot be converted"):
        convert([job, runtime])

    workers = replicated_job(PLAIN | {"resources": {"claims": [{"name": "cards"}]}}) | {"name": "gpus"}
    with pytest.raises(ClientError, match="claims of gpus cannot be converted"):
        convert(job_set(replicated_job(PLAIN), workers))


def test_unknown_settings_are_only_said_to_be_not_converted():
    objects = job_set(WORKERS)
    objects[0]["spec"]["scheduling"] = {"schedulingPolicy": {"gang": {}}}
    (note,) = convert(objects)[1]
    assert note.startswith("spec.scheduling was not converted: if you need it")

    plugins = {"pytorch": ["--master=master", "--port=23456", "--world-size-calculation=gpus"]}
    (note,) = convert(volcano_job(CONTAINER, plugins=plugins))[1]
    assert note.startswith("spec.plugins.pytorch --world-size-calculation=gpus was not converted")


def test_deadline_of_a_job_set_is_kept():
    objects = job_set(WORKERS)
    objects[0]["spec"]["activeDeadlineSeconds"] = 600
    spec, notes = convert(objects)
    assert (spec["runPolicy"], notes) == ({"activeDeadlineSeconds": 600}, [])


def test_restart_agent_of_a_job_set_is_removed():
    rules = [{"action": "RestartAllContainers", "exitCodes": {"operator": "NotIn", "values": [0]}}]
    env = [{"name": name, "value": "a"} for name in ("JOBSET_NAME", "POD_NAME")]
    proxy = {"name": "proxy", "image": "team/proxy:1", "restartPolicy": "Always", "env": env}
    agent = proxy | {"name": "barrier", "restartPolicyRules": rules, "startupProbe": {"httpGet": {"port": 8081}}}
    objects = job_set(replicated_job(CONTAINER | {"restartPolicy": "Never", "restartPolicyRules": rules}))
    objects[0]["spec"]["failurePolicy"] = {"restartStrategy": "InPlaceRestart"}
    get_pod(objects)["initContainers"] = [proxy, agent]
    spec, notes = convert(objects)
    pod = spec["podTemplate"]["spec"]
    assert (pod["initContainers"], pod["containers"]) == ([proxy], [{"name": "trainer", "resources": GPUS}])
    assert "The init container barrier was removed" in str(notes)

    get_pod(objects)["containers"][0]["env"] = [*env, {"name": "WORKER_COMMAND", "value": "torchrun train.py"}]
    with pytest.raises(ClientError, match="make the value of WORKER_COMMAND the container's command"):
        convert(objects)

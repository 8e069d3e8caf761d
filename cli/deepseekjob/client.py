"""The entry point of the Python client, which starts and finds jobs."""

from __future__ import annotations

from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING

from deepseekjob.cluster import kube
from deepseekjob.cluster.machine import Machine, find_root
from deepseekjob.cluster.store import build_store_settings
from deepseekjob.errors import ClientError
from deepseekjob.job import Job
from deepseekjob.project.task import Task

if TYPE_CHECKING:  # Only a start needs the modules that check and pack a project, so the methods import them.
    from deepseekjob.project.launch import JobPlan


class Client:
    """A client that starts and finds the jobs of one namespace.

    It has the permissions of your kubeconfig or, in a pod, of the pod's service account. Jobs do not depend on the
    client, so your program can exit and find them again with `get_job`. All methods block.

    Example:
        ```python
        from deepseekjob import Client, Task

        client = Client("my-namespace")
        job = client.run(Task(command=["torchrun", "train.py"], nodes=2, gpus=8))
        job.wait()
        job.download("results")
        ```
    """

    def __init__(
        self,
        namespace: str | None = None,
        *,
        context: str | None = None,
        kubeconfig: str | Path | None = None,
        local: bool = False,
    ) -> None:
        """Read the kubeconfig, as kubectl does. No request is sent yet.

        Args:
            namespace: The namespace of the jobs. The default is that of the context.
            context: The name of a context in the kubeconfig. The default is the current context.
            kubeconfig: The path of the kubeconfig. The default is the variable KUBECONFIG, then ~/.kube/config, and
                then the service account of the pod in which the program runs.
            local: If true, the client finds the runs of `deepseekjob run` instead. It cannot start one.

        Raises:
            ClientError: There is no usable kubeconfig.
        """
        path = Path(kubeconfig) if kubeconfig else None
        self.cluster = Machine(find_root()) if local else kube.connect(path, context, namespace)
        self._requested_namespace = namespace

    def run(self, task: Task) -> Job:
        """Check a task, upload its code and data, and start it as a job.

        This returns when the upload has finished, which can be before the pods run. Call `Job.wait` to wait for the
        result. If the upload of the code fails or is interrupted, the new job is deleted again.

        A task that uploads its directory always creates a new job. A task with only a job file applies that file as
        `kubectl apply` does, so it can also update a job or retry a failed one.

        Args:
            task: The command or the job file, with its resources.

        Returns:
            The job. `Job.name` has its name, which is generated if neither the task nor an applied file gives one.

        Raises:
            ClientError: The task is invalid, its name is taken, its file has several jobs, or the cluster or the store
                has refused it.
            OSError: A file of the project cannot be read.

        Example:
            ```python
            job = client.run(Task(command="python train.py --lr 1e-3", directory="my-project", gpus=1))
            ```
        """
        with self.plan(task) as plans:
            if len(plans) > 1:
                raise ClientError(f"the job file contains {len(plans)} jobs; start each one with its own task")
            return self.start(plans[0])

    def plan(self, task: Task) -> AbstractContextManager[list[JobPlan]]:
        """Do the checks of `run` and pack the directory, but change nothing in the cluster or the store.

        Call this instead of `run` to see a manifest before it is created, or to start a file that has several jobs.

        Args:
            task: The command or the job file, with its resources.

        Returns:
            A context manager that gives one plan for each job. A plan has the job's name as `name` and its manifest as
            `job`. Pass it to `start` inside the `with` block, because the packed directory is deleted when the block
            ends.

        Raises:
            ClientError: The task is invalid. Like the next error, this is raised when the block is entered.
            OSError: A file of the project cannot be read.

        Example:
            ```python
            with client.plan(Task(file="jobs.yaml")) as plans:
                jobs = [client.start(plan) for plan in plans]
            ```
        """
        from deepseekjob.project.launch import plan_jobs

        return plan_jobs(self.cluster, task, self._requested_namespace)

    def start(self, plan: JobPlan) -> Job:
        """Upload the code and data of a planned job, and start it.

        Args:
            plan: A result of `plan`, whose `with` block has not ended. Start the plans of a file in their order,
                because the first one also applies the file's ConfigMaps and Secrets.

        Returns:
            The job, whose pods may not run yet.

        Raises:
            ClientError: The name is taken, or the cluster or the store has refused the job.
            OSError: A local dataset cannot be read.
        """
        from deepseekjob.project.launch import start_job

        start_job(plan)
        return Job(plan.cluster, plan.name)

    def get_job(
        self,
        name: str,
        *,
        store: str | None = None,
        store_secret: str | None = None,
        store_endpoint: str | None = None,
        run: str | None = None,
    ) -> Job:
        """Return a job by its name. No request is sent, so a wrong name fails only when you use the job.

        The job may have been deleted: `Job.logs`, `Job.metrics` and `Job.download` then read the store. The keyword
        arguments are needed only for a deleted job that did not use the bucket of the namespace's class, or that
        is not the newest one with this name.

        Args:
            name: The name of the job.
            store: The job's store, as `s3://BUCKET/PREFIX` or `pvc://CLAIM/PREFIX`.
            store_secret: The name of the Secret with the keys for the bucket in `store`.
            store_endpoint: The URL of the S3 endpoint of the bucket in `store`.
            run: The job's `checkpoint.run`, which is its directory in the store. The default is `NAMESPACE/NAME`.

        Returns:
            The job.

        Raises:
            ClientError: `store` or `run` is malformed, or `store_secret` or `store_endpoint` is given without `store`.
        """
        return Job(self.cluster, name, build_store_settings(store, store_secret, store_endpoint, run))

    def list_jobs(self, selector: str = "") -> list[Job]:
        """List the jobs that exist in the namespace, including finished ones.

        Args:
            selector: A Kubernetes label selector, such as `sweep=lr`. The default selects all jobs.

        Returns:
            The jobs, ordered by name.

        Raises:
            ClientError: The request has failed, or the selector is invalid.
        """
        return [Job(self.cluster, job["metadata"]["name"]) for job in self.cluster.list_jobs(selector=selector)]

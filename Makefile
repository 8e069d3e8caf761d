# Everything is a one-line target; `make check` before each commit, `make test` before each merge.
SHELL := /bin/bash
.DEFAULT_GOAL := help
export PYTHONPATH := $(CURDIR)/operator:$(CURDIR)/trainer_image:$(CURDIR)/deploy:$(CURDIR)
# Tests start hundreds of processes, and each would compile the project anew.
unexport PYTHONDONTWRITEBYTECODE
IN_VENV = PATH="$$(python3 tools/python_environment.py)/bin:$$PATH"

.PHONY: help setup check test test-newest gen images demo demo-down bench step-times failures rivals scale soak

help:       ## this list
	@grep -E '^[a-z-]+: .*##' $(MAKEFILE_LIST) | sed 's/: .*## /\t/' | expand -t 14

setup:      ## the Python environment, in the cache folder
	@python3 tools/python_environment.py >/dev/null

check: setup ## lint, types, import contracts, unit, contract and sim tests: under 30 s
	$(IN_VENV) tools/check

test: setup ## every test level but soak and bench, on the local Kubernetes
	$(IN_VENV) tools/test

test-newest: setup ## apply the chart and the examples on the newest Kubernetes API server, built from source
	$(IN_VENV) DEEPSEEKJOB_KUBERNETES=newest python -m pytest --timeout=3600 tests/component/operator/test_installation.py

gen: setup  ## write what is generated from the models: CRD, docs, install.yaml
	$(IN_VENV) python -m tools.gen

images:     ## build both images into the local cluster
	python3 deploy/localcluster build-image operator && python3 deploy/localcluster build-image trainer

demo:       ## start a cluster, train a small model, kill a rank and watch the job recover
	@python3 -m tools.demo

demo-down:  ## remove the demo and the local cluster; with CLUSTER=kubeconfig the demo and the operator
	@python3 -m tools.demo down

MEASUREMENTS = bench step_times checkpoint_costs data_loading memory_growth
bench: setup ## the measurements of docs/benchmarks.md: half an hour, on a machine with nothing else to do
	$(IN_VENV) sh -ec 'for one in $(MEASUREMENTS); do python -m tests.benchmarks.$$one; done'

step-times: setup ## the time of a training step, beside other loops, on a machine with nothing else to do
	$(IN_VENV) python -m tests.benchmarks.step_times

failures: setup ## the table of docs/failures.md
	$(IN_VENV) python -m tests.benchmarks.fault_matrix

rivals: setup ## the table of docs/comparison.md: this operator, torchrun, Jobs, JobSet, Kubeflow Trainer
	$(IN_VENV) python -m tests.benchmarks.comparison

scale: setup ## one operator and 10,000 agents, a job of 1,000 pods, 1,000 jobs; on a machine with nothing else to do
	$(IN_VENV) sh -ec 'python -m tests.benchmarks.scale; python -m tests.benchmarks.large_job'

soak: setup ## the table of docs/failures.md and the long tests: hours; goes on where it was broken off
	$(IN_VENV) sh -ec 'python -m tests.benchmarks.fault_matrix; python -m pytest -m soak -p tests.support.soak_plugin'

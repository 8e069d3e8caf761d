# Run `make check` before each commit and `make test` before each merge.
SHELL := /bin/bash
.DEFAULT_GOAL := help
export PYTHONPATH := $(CURDIR)/operator:$(CURDIR)/trainer_image:$(CURDIR)/deploy:$(CURDIR)
# Tests start hundreds of processes, so they need the bytecode cache.
unexport PYTHONDONTWRITEBYTECODE
IN_VENV = PATH="$$(python3 tools/python_environment.py)/bin:$$PATH"

.PHONY: help setup check test test-newest test-kueue test-volcano test-cgroup-v2 test-network gen images demo demo-down bench step-times failures comparison compat script-hangs scale soak

help:       ## list the targets
	@grep -E '^[a-z-]+: .*##' $(MAKEFILE_LIST) | sed 's/: .*## /\t/' | expand -t 14

setup:      ## create the Python environment in the cache directory
	@python3 tools/python_environment.py >/dev/null

check: setup ## run lint, type and import checks, and the unit, contract and simulation tests
	$(IN_VENV) tools/check

test: setup ## run all tests except extended and soak tests, using the local cluster
	$(IN_VENV) tools/test

.PHONY: test-extended
test-extended: setup ## repeat with real pods the recovery scenarios that `make test` covers without pods
	python3 deploy/localcluster up --nodes 1 --build-images
	$(IN_VENV) python -m pytest -m 'extended and not soak' tests/e2e

test-newest: setup ## test the chart, the examples and native PodGroups on the newest Kubernetes, built from source
	$(IN_VENV) DEEPSEEKJOB_KUBERNETES=newest python -m pytest --timeout=3600 tests/component/operator/test_installation.py
	$(IN_VENV) python -m pytest --timeout=3600 -m soak tests/component/scheduling/test_native_pod_group.py

test-kueue: setup ## queue, preempt and place jobs with the real Kueue controller, built from source
	$(IN_VENV) python -m pytest --timeout=3600 -m soak tests/component/scheduling/test_kueue.py

test-volcano: setup ## queue and place jobs with the real Volcano scheduler, built from source
	$(IN_VENV) python -m pytest --timeout=3600 -m soak tests/component/scheduling/test_volcano.py

test-cgroup-v2: setup ## run a node of the local cluster and a real pod on cgroup v2, in a virtual machine
	$(IN_VENV) python -m pytest tests/vm/test_node.py

.PHONY: test-network-policies
test-network-policies: setup ## check that the NetworkPolicies block foreign pods under kube-network-policies
	$(IN_VENV) python -m pytest -m soak tests/component/operator/test_policy_enforcement.py

test-network: setup ## select an interface and find a slow pod on throttled links (needs an idle machine)
	$(IN_VENV) python -m pytest -m soak tests/component/agent/test_preflight.py

.PHONY: test-monitoring
test-monitoring: setup ## test the alerting rules and the Grafana queries with a real Prometheus and Alertmanager
	$(IN_VENV) python -m pytest -m soak tests/component/operator/test_monitoring.py

.PHONY: test-dashboard dashboard-screenshots
test-dashboard: setup ## test the dashboard in Chromium, with synthetic jobs and with a real hang on the local cluster
	python3 deploy/localcluster up --build-images
	$(IN_VENV) python -m pytest -m soak tests/dashboard

dashboard-screenshots: setup ## update the screenshots in docs/images from a real job on the local cluster
	python3 deploy/localcluster up --build-images
	$(IN_VENV) SCREENSHOTS=docs/images python -m pytest -m soak tests/dashboard/test_real_job.py

.PHONY: test-finetune
test-finetune: setup ## fine-tune SmolLM2-135M-Instruct on the local cluster and load it with transformers 4.57 and 5
	python3 deploy/localcluster up --build-images
	$(IN_VENV) python -m pytest -s -m soak tests/component/train/test_export.py tests/e2e/test_fine_tuning.py

.PHONY: test-elastic
test-elastic: setup ## take the real trainer from 3 nodes to 2 and back, and check that each sample is used once
	$(IN_VENV) python -m pytest -m soak -s tests/component/operator/test_elastic.py

.PHONY: test-trl
test-trl: setup ## compare chat preprocessing with TRL, and fine-tuning with a plain loop (downloads TRL and a model)
	$(IN_VENV) python -m pytest -m soak tests/component/train/test_trl_parity.py

gen: setup  ## regenerate the CRD, the reference docs and install.yaml
	$(IN_VENV) python -m tools.gen

images:     ## build all images into the local cluster
	set -e; for name in operator agent trainer; do python3 deploy/localcluster build-image $$name; done

.PHONY: release docs
release:    ## push the images, the chart and the wheel to REGISTRY, such as registry.example.com/ml
	@python3 -m tools.release

docs: setup ## build the documentation site into site/ and check its links
	$(IN_VENV) NO_MKDOCS_2_WARNING=1 mkdocs build --strict

demo:       ## start a cluster, train a small model, kill a rank and watch the job recover
	@python3 -m tools.demo

demo-down:  ## remove the demo and the local cluster; with CLUSTER=kubeconfig the demo and the operator
	@python3 -m tools.demo down

MEASUREMENTS = bench planned_moves step_times checkpoint_costs restore_cost data_loading memory_growth
bench: setup ## update docs/benchmarks.md (30 minutes; needs an idle machine)
	$(IN_VENV) sh -ec 'for name in $(MEASUREMENTS); do python -m tests.benchmarks.$$name; done'

step-times: setup ## compare the step time with other training loops (needs an idle machine)
	$(IN_VENV) python -m tests.benchmarks.step_times

.PHONY: simulated-ranks
simulated-ranks: setup ## measure the host CPU time and memory of one rank of a large job, without a GPU
	$(IN_VENV) python -m tests.benchmarks.simulated_ranks

.PHONY: transfers
transfers: setup ## measure checkpoint transfers and compare them with rclone
	$(IN_VENV) sh -ec 'for name in throttled unthrottled peer; do python -m tests.benchmarks.transfers $$name; done'

.PHONY: article-tricks
article-tricks: setup ## measure the tricks from the articles and update docs/article-tricks.md
	$(IN_VENV) python -m tests.benchmarks.article_tricks

failures: setup ## inject faults and update docs/failures.md
	$(IN_VENV) python -m tests.benchmarks.fault_matrix

comparison: setup ## compare recovery with torchrun, Job, JobSet and Kubeflow Trainer in docs/comparison.md
	$(IN_VENV) python -m tests.benchmarks.comparison

compat: setup ## take TRL, Lightning and ms-swift through faults and update docs/custom-scripts/compatibility.md
	python3 deploy/localcluster up --build-images
	$(IN_VENV) python -m tests.benchmarks.compatibility

script-hangs: setup ## measure hang detection and false alarms for an unmodified script (16 minutes)
	$(IN_VENV) python -m tests.benchmarks.script_hangs

scale: setup ## measure the operator with 10,000 agents, 1,000 pods and 1,000 jobs (needs an idle machine)
	$(IN_VENV) sh -ec 'python -m tests.benchmarks.scale; python -m tests.benchmarks.large_job'

soak: setup ## run the fault matrix and the soak tests (takes hours; resumes if interrupted)
	$(IN_VENV) sh -ec 'python -m tests.benchmarks.fault_matrix; python -m pytest -m soak -p tests.support.soak_plugin'

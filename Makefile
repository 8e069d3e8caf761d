# Run `make check` before each commit and `make test` before each merge.
SHELL := /bin/bash
.DEFAULT_GOAL := help
export PYTHONPATH := $(CURDIR)/agent:$(CURDIR)/cli:$(CURDIR)/operator:$(CURDIR)/trainer_image:$(CURDIR)/deploy:$(CURDIR)
# Tests start hundreds of processes, so they need the bytecode cache.
unexport PYTHONDONTWRITEBYTECODE
IN_VENV = PATH="$$(python3 tools/python_environment.py)/bin:$$PATH"

.PHONY: help setup check test gen images demo demo-down bench

help:       ## list the targets
	@grep -E '^[a-z-]+: .*##' $(MAKEFILE_LIST) | sed 's/: .*## /\t/' | expand -t 14

setup:      ## create the Python environment in the cache directory
	@python3 tools/python_environment.py >/dev/null

check: setup ## run lint, type and import checks, and the unit, contract and simulation tests
	$(IN_VENV) python -m tools.run_tests --check $(ARGS)

test: setup ## run the default suite, or SUITE=name (SUITE=list shows all); COVERAGE=1 measures line coverage
	$(IN_VENV) python -m tools.run_tests $(if $(SUITE),--suite=$(SUITE)) $(if $(filter 1,$(COVERAGE)),--coverage) $(ARGS)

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

bench: setup ## run the benchmark NAME=name and update its page in docs/; without NAME, list the benchmarks
	$(IN_VENV) python -m tests.benchmarks $(NAME) $(ARGS)

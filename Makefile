# Run `make check` before each commit and `make test` before each merge. Each target installs what it needs.
.DEFAULT_GOAL := help
.PHONY: help demo demo-down setup check test bench gen lock docs images release .venv

# Tests start hundreds of processes, so they need the bytecode cache.
unexport PYTHONDONTWRITEBYTECODE
IN_VENV = PATH="$(CURDIR)/.venv/bin:$$PATH"

help: ## list the targets
	@awk -F ': .*## ' '/^[a-z-]+: .*## / { printf "%-12s%s\n", $$1, $$2 }' $(MAKEFILE_LIST)

demo: ## train a small model, kill a rank and watch the job recover; PODS=1 or CONTEXT=name uses real pods
	@python3 -m tools.demo

demo-down: ## remove the local cluster of PODS=1; with CONTEXT=name the demo and the operator
	@python3 -m tools.demo down

setup: ## create .venv with all dependencies, including PyTorch
	@python3 -m tools.python_environment --torch

.venv:
	@python3 -m tools.python_environment

check: .venv ## run lint, type and import checks and the fast tests; needs neither PyTorch nor root
	@$(IN_VENV) python -m tools.run_tests --check $(ARGS)

test: ## run the quick suite, or SUITE=name (SUITE=list shows the names); COVERAGE=1 measures line coverage
	@python3 -m tools.run_tests --set-up $(if $(SUITE),--suite=$(SUITE)) $(if $(filter 1,$(COVERAGE)),--coverage) $(ARGS)

bench: $(if $(NAME),setup,.venv) ## run the benchmark NAME=name and update its page in docs/; without NAME, list the benchmarks
	@$(IN_VENV) python -m benchmarks $(NAME) $(ARGS)

gen: .venv ## regenerate the CRD, the reference docs and install.yaml
	@$(IN_VENV) python -m tools.gen

lock: ## regenerate the lock files in requirements/; ARGS=--upgrade selects the newest versions
	@python3 -m tools.lock_files $(ARGS)

docs: .venv ## build the documentation site into site/ and check its links
	@$(IN_VENV) NO_MKDOCS_2_WARNING=1 mkdocs build --strict

images: ## start the local cluster and build all images into it
	@python3 tools/localcluster up --build-images

release: ## push the images, the chart and the wheel to REGISTRY, such as registry.example.com/ml; TRAINER=0 skips the trainer image
	@python3 -m tools.release

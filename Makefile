# Two commands do everything on a machine with only Python and make: `make demo` and `make test`.
# Each makes .venv first. PYTHON chooses the interpreter it is made with (3.11 or later).

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin

# Tests start hundreds of processes. Where an image forbids cached bytecode, each would compile all modules again.
unexport PYTHONDONTWRITEBYTECODE

.DELETE_ON_ERROR:
.PHONY: help venv demo test test-slow test-seeds test-planted test-bank test-splits test-partitions test-mounts test-openapi test-metrics test-deploy test-nginx test-ui check docs bench bench-deps bench-profile bench-machines bench-replica bench-local bench-puts bench-shards bench-splits bench-tree large-tree sim-soak planted-bugs upgrade compiled test-compiled wheel client-wheel test-frameworks test-adapters test-install test-newest test-dependencies clean

help:
	@echo "Everyday"
	@echo "  make demo            start a cluster, import files, kill -9 a host halfway, and compare every byte"
	@echo "  make test            the everyday tests, in under eight minutes; TESTS=PATH runs a part, including its slow tests"
	@echo "  make check           ruff, the formatter, mypy --strict, and pyright on the examples and tests/typed"
	@echo "  make docs            build the manual in build/docs"
	@echo "  make wheel           build a wheel with the compiled core in dist"
	@echo
	@echo "Build"
	@echo "  make venv            create .venv with shardraft and the development tools"
	@echo "  make compiled        compile both packages incrementally in build/compiled"
	@echo "  make client-wheel    build a wheel with only the client in dist"
	@echo "  make clean           remove .venv and all build output"
	@echo
	@echo "Simulation"
	@echo "  make test-seeds      hundreds of simulations, compiled; PLAIN=1 needs no C compiler"
	@echo "  make test-planted    check that each planted bug is still found by its recorded seed"
	@echo "  make planted-bugs    plant each known bug in a copy of the code, and search for a seed that finds it"
	@echo "  make sim-soak        new seeds on all cores for 30 minutes, or MINUTES=N"
	@echo
	@echo "Further tests"
	@echo "  make test-slow       real clusters that are killed, damaged and upgraded, and the manual's examples"
	@echo "  make test-compiled   the tests of the compiled core; needs a C compiler and five minutes"
	@echo "  make test-newest     version-sensitive tests on the newest installed Python"
	@echo "  make test-dependencies  the gateway and the commands with the oldest and the newest accepted uvicorn and click"
	@echo "  make test-install    the README's steps in fresh environments: checkout, git URL, sdist, wheels, no compiler"
	@echo "  make upgrade         rolling upgrades from each earlier version, and back; ROUNDS=N"
	@echo "  make test-bank       1,000 accounts keep their total in audits and backups while processes are killed; ROUNDS=N"
	@echo "  make test-splits     one shard on three hosts grows to 16 or more on five, under load and with kill -9"
	@echo "  make test-partitions hosts in network namespaces with cut links; reports the longest outages; needs root"
	@echo "  make test-mounts     hosts on small and failing disks; needs root, and skips what cannot be mounted"
	@echo "  make test-openapi    schemathesis and an OpenAPI validator against the HTTP gateway"
	@echo "  make test-metrics    promtool, which must be installed, against /metrics and the dashboard"
	@echo "  make test-ui         the status page in headless Chromium, with axe; screenshots go to build/screenshots"
	@echo "  make test-deploy     validate examples/deploy, and run its command lines as an unprivileged user"
	@echo "  make test-nginx      clusters, clients, REST and the status page behind examples/deploy/nginx.conf; needs root"
	@echo "  make test-frameworks the blocking client in Django, gunicorn, Celery and a notebook; embedded hosts"
	@echo "  make test-adapters   Django, Flask-Limiter, slowapi and py-key-value, with a leader killed under load"
	@echo
	@echo "Benchmarks (compiled; PLAIN=1 measures plain Python)"
	@echo "  make bench           compare with the other systems that are installed; 50 minutes, or eight with QUICK=1"
	@echo "  make bench-deps      install the other systems, as far as pip has them"
	@echo "  make bench-puts      puts per second on this machine"
	@echo "  make bench-profile   a CPU profile of puts"
	@echo "  make bench-tree      replication delay at learners compared with etcd and Redis, and failover time"
	@echo "  make bench-replica   reads of router.open_replica compared with redis-py; needs redis-server"
	@echo "  make bench-local     puts and gets of open_local compared with sqlite3"
	@echo "  make bench-machines  commands of router.machine compared with puts and PySyncObj"
	@echo "  make bench-shards    CPU, memory and the longest turn with 8 to 1,024 shards; QUICK=1, BENCH=--help"
	@echo "  make bench-splits    how long a split pauses writes, at 100,000 keys and at a million"
	@echo "  make large-tree      the cost of 1,200 simulated learners to a leader"

venv: $(VENV)/developing

demo: $(VENV)/running
	$(BIN)/python examples/demo.py

# "make test TESTS=tests/cli" runs a part of them.
TESTS ?=
test: $(VENV)/developing
	$(BIN)/python -m pytest -n 2 --dist worksteal --durations 10 -m "not seeds and not planted$(if $(TESTS),, and not slow)" $(TESTS)

test-slow: $(VENV)/developing
	$(BIN)/python -m pytest -n 2 --dist worksteal --durations 10 -m "slow and not seeds and not planted"

test-planted: $(VENV)/developing
	$(BIN)/python -m pytest -n 2 --dist worksteal -m planted tests/planted

# The tests create network namespaces, which needs root, so .ci/run leaves them out.
test-partitions: $(VENV)/developing
	command -v ip || { apt-get update && apt-get install --yes --no-install-recommends iproute2; }
	$(BIN)/python -m pytest tests/partitions/scenarios.py

# Each mounts file systems of its own, so "make test" leaves them out.
test-mounts: $(VENV)/developing
	$(BIN)/python -m pytest tests/mounts/low_disks.py tests/mounts/broken_disks.py

test-openapi: $(VENV)/developing
	$(BIN)/python -m pip install --quiet --group openapi
	PATH="$(abspath $(BIN)):$$PATH" $(BIN)/python -m pytest -s tests/gateway/conformance.py -k "not promtool"

test-metrics: $(VENV)/developing
	$(BIN)/python -m pytest -s tests/gateway/conformance.py -k promtool

# CHROMIUM=PATH uses a browser that is already installed.
test-ui: $(VENV)/developing
	command -v "$${CHROMIUM:-chromium}" || { apt-get update && apt-get install --yes --no-install-recommends chromium fonts-inter openssl; }
	$(BIN)/python -m pip install --quiet --group ui
	$(BIN)/python -m pytest tests/gateway/browser.py

test-deploy: $(VENV)/developing
	command -v systemd-analyze || { apt-get update && apt-get install --yes --no-install-recommends systemd procps python3-venv; }
	$(BIN)/python -m pip install --quiet --group deploy
	$(BIN)/python -m pytest tests/deploying.py

test-nginx: $(VENV)/developing
	test -e /usr/lib/nginx/modules/ngx_stream_module.so || { apt-get update && apt-get install --yes --no-install-recommends nginx libnginx-mod-stream; }
	$(BIN)/python -m pytest tests/tunnel/with_nginx.py

# The variable stops pyright's launcher from asking the network for a newer version.
check: $(VENV)/developing
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	PYRIGHT_PYTHON_IGNORE_WARNINGS=1 $(BIN)/pyright --pythonpath $(BIN)/python

# A fresh environment each time, because Sphinx cannot tell when a generated page is out of date.
docs: $(VENV)/documenting
	$(BIN)/sphinx-build --fresh-env --fail-on-warning --quiet --doctree-dir build/doctrees docs build/docs
	@echo "The manual is at build/docs/index.html"

# Wheels are compiled, so that is what is measured. The rest of the tree is found after it.
COMPILED := build/compiled
ifdef PLAIN
AS_COMPILED :=
else
AS_COMPILED := PYTHONSAFEPATH=1 PYTHONPATH=$(CURDIR)/$(COMPILED):$(CURDIR)
COMPILE := compiled
endif

compiled: $(VENV)/compiling
	$(BIN)/python -m compiling $(COMPILED)

# The tests of the compiled packages and of the router, simulations in both builds, and a wheel.
test-compiled: $(VENV)/developing
	$(BIN)/python -m pytest tests/compiling/compiled.py

test-seeds: $(VENV)/developing $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m pytest -n 2 --dist worksteal $(if $(COMPILE),-o pythonpath=) -m seeds tests/sim

test-bank: $(VENV)/developing $(COMPILE)
	BANK_ROUNDS=$(ROUNDS) $(AS_COMPILED) $(BIN)/python -m pytest -s $(if $(COMPILE),-o pythonpath=) tests/process/bank.py

test-splits: $(VENV)/developing
	$(BIN)/python -m pytest -s tests/process/splitting.py

client-wheel: $(VENV)/developing
	$(BIN)/python -m compiling.client dist

# Only a compiled client has the fast path. Frameworks import their projects from the working directory, so these targets
# cannot set PYTHONSAFEPATH. Unlike "python -m pytest", the pytest command does not put the sources first on the path.
PYTEST_WITH_FRAMEWORKS := $(if $(COMPILE),PYTHONPATH=$(CURDIR)/$(COMPILED):$(CURDIR)) $(BIN)/pytest $(if $(COMPILE),-o pythonpath=)

# The blocking client in Django, gunicorn, Celery and a notebook's kernel. PLAIN=1 needs no C compiler.
test-frameworks: $(VENV)/developing $(COMPILE)
	$(BIN)/python -m pip install --quiet --group frameworks
	$(PYTEST_WITH_FRAMEWORKS) tests/embedding/scenarios.py tests/blocking/frameworks.py

# Each web application runs on Redis first, to show that only its settings change.
test-adapters: $(VENV)/developing $(COMPILE)
	command -v redis-server || { apt-get update && apt-get install --yes --no-install-recommends redis-server; }
	$(BIN)/python -m pip install --quiet --group adapters --editable ".[django,key-value,limits]"
	$(PYTEST_WITH_FRAMEWORKS) tests/adapters/with_*.py

# The README's steps in fresh environments. It installs what is committed, and compiles once.
# INSTALL_PYTHON=PATH makes the environments with another interpreter.
test-install: $(VENV)/developing
	$(BIN)/python -m pytest tests/installing.py

# Each end of the accepted ranges is installed beside .venv, and comes before it on the import path.
ENDS ?= oldest newest
test-dependencies: $(VENV)/developing
	set -e; for end in $(ENDS); do \
		target=$(CURDIR)/build/dependencies/$$end; rm -rf $$target; \
		$(BIN)/python -m pip install --quiet --no-deps --target $$target $$($(BIN)/python -m tests.dependencies $$end); \
		PYTHONPATH=$$target $(BIN)/python -m pytest -n 2 -m "not slow" \
			$(or $(TESTS),tests/gateway tests/tunnel/test_gateway.py tests/cli); \
	done

test-newest:
	.ci/newest-python

wheel: $(VENV)/developing
	rm -f dist/shardraft-*compiled*.whl
	SHARDRAFT_REQUIRE_COMPILED=1 $(BIN)/python -m build --wheel --no-isolation

# Fresh seeds on all cores; a failure becomes a file in tests/sim/regressions.
MINUTES ?= 30
sim-soak: $(VENV)/developing $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m tests.sim.soak --minutes $(MINUTES)

# The list: bug, the seed that finds it, what the simulator says. "make planted-bugs BUGS='--afresh NAME'" for a part.
planted-bugs: $(VENV)/developing
	$(BIN)/python -m tests.planted.finder $(BUGS)

# Under load, and with every write read back; "make test" does one round.
ROUNDS ?= 10
upgrade: $(VENV)/developing
	UPGRADE_ROUNDS=$(ROUNDS) $(BIN)/python -m pytest -s tests/upgrade

# "make bench QUICK=1", or "make bench BENCH='--systems shardraft,etcd --only puts'" for a part.
bench: $(VENV)/benching $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m bench $(if $(QUICK),--quick) $(BENCH)

# Debian starts servers when it installs them; the benchmark starts its own, so stop those if you do not want them.
bench-deps: $(VENV)/benching
	$(BIN)/python -m pip install --quiet --group bench-peers
	@echo "for the rest, on Debian: apt-get install --no-install-recommends redis-server redis-tools nats-server nghttp2-client"

# Where the CPU time of puts goes; see docs/performance.md.
bench-profile: $(VENV)/benching $(COMPILE)
	$(BIN)/python -m pip install --quiet py-spy
	$(AS_COMPILED) $(BIN)/python -m bench.profile_puts $(BENCH)

bench-tree: $(VENV)/benching $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m bench.read_tree $(BENCH)

bench-replica: $(VENV)/benching $(COMPILE)
	$(BIN)/python -m pip install --quiet redis hiredis
	$(AS_COMPILED) $(BIN)/python -m bench.local_replica $(BENCH)

bench-local: $(VENV)/running $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m bench.local_store $(BENCH)

bench-machines: $(VENV)/benching $(COMPILE)
	$(BIN)/python -m pip install --quiet pysyncobj
	$(AS_COMPILED) $(BIN)/python -m bench.machines $(BENCH)

bench-shards: $(VENV)/benching $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m bench.shards $(if $(QUICK),--quick) $(BENCH)

bench-splits: $(VENV)/running $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m bench.split_pause $(BENCH)

large-tree: $(VENV)/running
	$(BIN)/python -m bench.large_tree

bench-puts: $(VENV)/benching $(COMPILE)
	$(AS_COMPILED) $(BIN)/python -m bench --quick --systems shardraft --only puts,batches

clean:
	rm -rf $(VENV) build dist .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

# What a program needs to run. An older pip knows no dependency groups, so pip comes first.
$(VENV)/running: pyproject.toml
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' \
		|| { echo "shardraft needs Python 3.11 or later; say which: make PYTHON=python3.11" >&2; exit 1; }
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --quiet --upgrade "pip>=25.1"
	$(BIN)/python -m pip install --quiet --editable .
	@touch $@

$(VENV)/benching: $(VENV)/running pyproject.toml
	$(BIN)/python -m pip install --quiet --group bench
	@touch $@

$(VENV)/compiling: $(VENV)/running pyproject.toml
	$(BIN)/python -m pip install --quiet --group compiling
	@touch $@

$(VENV)/documenting: $(VENV)/running pyproject.toml
	$(BIN)/python -m pip install --quiet --group docs
	@touch $@

$(VENV)/developing: $(VENV)/running pyproject.toml
	$(BIN)/python -m pip install --quiet --group dev
	@touch $@

# Two commands do everything on a machine with only Python and make: `make demo` and `make test`.
# Each makes .venv first. PYTHON chooses the interpreter it is made with (3.11 or later).

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin

# Tests start hundreds of processes. Where an image forbids cached bytecode, each would compile all modules anew.
unexport PYTHONDONTWRITEBYTECODE

.DELETE_ON_ERROR:
.PHONY: help venv demo test test-seeds test-planted test-bank test-splits test-mounts test-openapi test-metrics test-deploy test-nginx test-ui check bench bench-deps bench-profile bench-machines bench-replica bench-puts bench-splits bench-tree large-tree sim-soak planted-bugs upgrade compiled test-compiled wheel client-wheel test-frameworks test-adapters test-install test-newest clean

help:
	@echo "make demo        the main job: a real cluster, an import, a kill -9 in the middle, every byte compared"
	@echo "make test        all tests except test-seeds, test-planted and those that need other programs"
	@echo "make check       ruff and mypy --strict"
	@echo "make wheel       a wheel with the core compiled, in dist"
	@echo "make clean       remove .venv and everything else that was made"
	@echo
	@echo "make test-seeds  hundreds of simulated worlds, compiled; PLAIN=1: without a C compiler"
	@echo "make test-planted  each known mistake is still found by its kept seed"
	@echo "make test-bank   1,000 accounts keep their total in audits and backups while processes are killed; ROUNDS=N"
	@echo "make test-splits  one shard on three hosts grows to 16 or more on five, under load and with kill -9"
	@echo "make test-mounts  hosts on small and on failing disks; as root, and what cannot be mounted is skipped"
	@echo "make test-openapi  schemathesis and a validator against the HTTP gateway"
	@echo "make test-metrics  promtool, which must be installed, against /metrics and the dashboard"
	@echo "make test-ui     the status page in headless Chromium, with axe; screenshots go to build/screenshots"
	@echo "make test-deploy  validate examples/deploy, and run its command lines as an unprivileged user"
	@echo "make test-nginx  clusters, clients, REST and the status page behind examples/deploy/nginx.conf; as root"
	@echo "make sim-soak    fresh seeds of the simulator on all cores, 30 minutes; MINUTES=N: so many"
	@echo "make planted-bugs  known mistakes, each put into a copy of the code; the simulator must find every one"
	@echo "make upgrade     a cluster of each earlier version goes to this program and back, host by host; ROUNDS=N: so often"
	@echo "make bench       shardraft beside its peers, 50 minutes; QUICK=1: seven; what is not installed is skipped"
	@echo "                 it, bench-puts and sim-soak run compiled; PLAIN=1: as plain Python, without a C compiler"
	@echo "make compiled    both packages with the core compiled, in build/compiled; what changed since the last time"
	@echo "make test-compiled  what the compiled core must pass; a C compiler and five minutes"
	@echo "make client-wheel  a wheel with only the client, in dist"
	@echo "make test-frameworks  the blocking client in Django, gunicorn, Celery and a notebook; embedded hosts"
	@echo "make test-adapters  Django, Flask-Limiter, slowapi and py-key-value, with a leader killed under load"
	@echo "make test-install  the README's steps in fresh environments: checkout, git URL, sdist, wheels, no compiler"
	@echo "make test-newest  what may differ between versions of Python, on the newest of this machine"
	@echo "make bench-deps  the peers' clients and servers, as far as pip and apt-get have them"
	@echo "make bench-tree  how soon writes show at learners, beside etcd and Redis; how soon the tree heals"
	@echo "make bench-replica  reads of router.open_replica beside redis-py; needs redis-server"
	@echo "make bench-machines  commands of router.machine beside puts and PySyncObj"
	@echo "make bench-splits  how long a split pauses writes, at 100,000 keys and at a million"
	@echo "make large-tree  what 1,200 simulated learners cost a leader"
	@echo "make bench-puts  puts per second on this machine"
	@echo "make venv        .venv with shardraft and the tools for developing it"

venv: $(VENV)/developing

demo: $(VENV)/running
	$(BIN)/python examples/demo.py

# "make test TESTS=tests/cli" runs a part of them.
TESTS ?= tests
test: $(VENV)/developing
	$(BIN)/python -m pytest -n 2 --dist worksteal --durations 10 -m "not seeds and not planted" $(TESTS)

test-planted: $(VENV)/developing
	$(BIN)/python -m pytest -n 2 --dist worksteal -m planted tests/planted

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

check: $(VENV)/developing
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy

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

# The tests of the compiled rooms and of the router, simulated worlds both ways, and a wheel.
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

# The blocking client in Django, gunicorn, Celery and a notebook's kernel.
test-frameworks: $(VENV)/developing
	$(BIN)/python -m pip install --quiet --group frameworks
	$(BIN)/python -m pytest tests/embedding/scenarios.py tests/blocking/frameworks.py

# Each web application runs on Redis first, to show that only its settings change.
test-adapters: $(VENV)/developing
	command -v redis-server || { apt-get update && apt-get install --yes --no-install-recommends redis-server; }
	$(BIN)/python -m pip install --quiet --group adapters --editable ".[django,key-value,limits]"
	$(BIN)/python -m pytest tests/adapters/with_*.py

# The README's steps in fresh environments. It installs what is committed, and compiles once.
# INSTALL_PYTHON=PATH makes the environments with another interpreter.
test-install: $(VENV)/developing
	$(BIN)/python -m pytest tests/installing.py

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

bench-machines: $(VENV)/benching $(COMPILE)
	$(BIN)/python -m pip install --quiet pysyncobj
	$(AS_COMPILED) $(BIN)/python -m bench.machines $(BENCH)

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

$(VENV)/developing: $(VENV)/running pyproject.toml
	$(BIN)/python -m pip install --quiet --group dev
	@touch $@

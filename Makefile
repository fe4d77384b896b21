# Targets for developers. `make` alone lists them.
.DEFAULT_GOAL := help
SHELL := /bin/sh
CARGO ?= cargo
TARGET := x86_64-unknown-linux-musl
RELEASE := target/$(TARGET)/release
LEAN := target/$(TARGET)/lean

.PHONY: help
help: ## show this text, with the minutes that each target took here the last time
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed 's/:.*## /\t/' | awk -F'\t' '{ \
	    took = ""; if ((getline seconds < ("target/times/" $$1)) > 0) took = sprintf("%.1f min", seconds / 60); \
	    printf "  make %-14s %9s  %s\n", $$1, took, $$2 }'

.PHONY: packaged-programs
packaged-programs: prerequisites-build
	$(CARGO) build --release -p blixard-bundle -p blixard-cli -p blixard-agent -p blixard-netd -p blixard-backup \
		-p blixard-rbd -p blixard-fs
	sh nix/link-bundle.sh $(RELEASE)
# In one build with the others, iroh would turn on features of the libraries that they share.
	$(CARGO) build --release -p blixard-link
	$(CARGO) build --profile lean -p blixard-vmm -p blixard-init --bin blixard-vmm --bin blixard-init
	$(CARGO) build --profile lean -p blixard-witness
	install $(LEAN)/blixard-vmm $(LEAN)/blixard-init $(LEAN)/blixard-witness $(RELEASE)

.PHONY: release
release: packaged-programs ## build all programs for installation, in target/x86_64-unknown-linux-musl/release
	$(CARGO) build --profile lean -p blixard-vmm -p blixard-init
	install $(LEAN)/blixard-vmm-run $(RELEASE)
	$(CARGO) build --release -p blixard-rig

.PHONY: package
package: ## build a .deb, an .rpm and a tarball for installation, in target/package
	sh tests/prerequisites.sh package
	$(MAKE) packaged-programs
	rm -rf target/package
	sh nix/package.sh $(RELEASE) target/package

.PHONY: package-kernel
package-kernel: ## build the package blixard-guest-kernel from Debian's cloud kernel, in target/package-kernel
	sh tests/prerequisites.sh package
	rm -rf target/package-kernel
	sh nix/guest-kernel.sh target/package-kernel

.PHONY: manual
manual: ## build the manual as a searchable book, in target/manual
	sh tests/manual.sh

.PHONY: demo
demo: prerequisites-build ## show a first VM: it boots, runs a command, fetches a page and is removed without trace
	sh tests/timed.sh $@ sh tests/demo.sh

.PHONY: quick
quick: ## format, lint and test one crate after a change: make quick CRATE=blixard-agent
	sh tests/timed.sh $@ sh tests/quick.sh "$(CRATE)"

.PHONY: lab
lab: prerequisites-build ## open a shell on a cluster of HOSTS=1 in the lab, or run the file SCRIPT there; needs root
	sh tests/prerequisites.sh rig
	sh tests/build.sh
	target/programs/blixard-lab --hosts $(or $(HOSTS),1) \
	    $(if $(SCRIPT),--share "$$(dirname "$$SCRIPT"):/opt/script" -- bash "$${SCRIPT##*/}")

.PHONY: test
test: prerequisites-build ## run the unit and integration tests, and the scenarios in the lab
	sh tests/timed.sh $@ sh tests/test.sh

.PHONY: test-unit
test-unit: prerequisites-build ## run only the unit and integration tests
	sh tests/timed.sh $@ sh tests/test.sh unit

.PHONY: test-lab
test-lab: prerequisites-build ## run the scenarios in the lab, also the long ones; FILTER=name selects some
	sh tests/timed.sh $@ sh tests/scenarios.sh lab $(FILTER)

.PHONY: test-rig
test-rig: prerequisites-build ## run the scenarios in the rig, with the real VMM; FILTER=name selects some
	sh tests/timed.sh $@ sh tests/scenarios.sh rig $(FILTER)

.PHONY: test-hosts
test-hosts: prerequisites-build ## run only the scenarios with three hosts, in the rig
	sh tests/timed.sh $@ sh tests/scenarios.sh rig hosts::

.PHONY: test-full
test-full: release ## run all tests that `make test` does not, with release programs; FILTER="suite…" selects suites
# The VMM may be 5 % larger than that of release dc91829f, which has 1,086,952 bytes.
	@size=$$(stat -c %s $(RELEASE)/blixard-vmm); [ $$size -le 1141300 ] || { echo "the VMM has grown to $$size bytes" >&2; exit 1; }
	INSTALLED=$(RELEASE) sh tests/timed.sh $@ bash tests/suites.sh $(or $(FILTER),full)

.PHONY: test-install
test-install: prerequisites-build ## test packages, other software on a host, reboots and common images; FILTER="suite…" selects suites
	sh tests/timed.sh $@ bash tests/suites.sh $(or $(FILTER),install)

.PHONY: test-kernels
test-kernels: prerequisites-build ## test stock kernels (Debian's cloud, generic, backports) under load through snapshot, restore and fork
	sh tests/timed.sh $@ sh tests/kernels.sh cloud generic backports

.PHONY: test-api
test-api: prerequisites-build ## test a node against its OpenAPI document with schemathesis and a generated Python client
	sh tests/timed.sh $@ sh tests/api.sh

.PHONY: test-operations
test-operations: prerequisites-build ## run the procedures of the manual and cause each alert, on three hosts; FILTER="part…" selects parts
	PARTS="$(FILTER)" sh tests/timed.sh $@ bash tests/suites.sh operations

.PHONY: coverage
coverage: prerequisites-build ## measure the line coverage of node and agent, without the scenarios (needs cargo-llvm-cov)
	sh tests/timed.sh $@ sh tests/coverage.sh

.PHONY: lint
lint: prerequisites-build ## check format and lints, also of tests; changes nothing
	$(CARGO) fmt --all --check
	sh tests/timed.sh $@ $(CARGO) clippy --workspace --all-targets -- -D warnings

.PHONY: check
check: prerequisites-build ## check format, lints, documentation, and licences and security advisories of dependencies
	sh tests/timed.sh $@ sh tests/check.sh

.PHONY: fix
fix: ## repair what `make lint` finds, as far as tools can
	$(CARGO) fmt --all
	$(CARGO) clippy --workspace --all-targets --fix --allow-dirty --allow-staged

.PHONY: bench
bench: release ## run benchmarks: prints tables, writes JSON to target/bench; FIRECRACKER=PATH compares the VMM with it
	$(CARGO) build --release -p blixard-bench
	FIRECRACKER=$(FIRECRACKER) sh bench/all.sh $(RELEASE)

.PHONY: fuzz
fuzz: ## run each fuzz target for SECONDS=60 (needs a nightly toolchain and cargo-fuzz)
	sh fuzz/all.sh $(or $(SECONDS),60)

.PHONY: loom
loom: ## test all interleavings of the VMM's threads where a lost wake-up would hang a VM
	RUSTFLAGS="--cfg loom" $(CARGO) test -p blixard-vmm --lib --target-dir target/loom loom_test

.PHONY: miri
miri: ## run the VMM's tests that Miri supports, to find undefined behaviour (needs a nightly toolchain with miri and rust-src)
	sh vmm/tests/miri.sh

.PHONY: prerequisites-build
prerequisites-build:
	@sh tests/prerequisites.sh build

#!/bin/sh
# Builds templates with both SDKs on a host of a lab, after tests/buildah.sh has run on this machine.
#   run.sh pinned|newest [OPTION OF PYTEST]...
set -eu
sdk=$1
shift
blixard image import /opt/images/buildah.tar --name buildah --common
# A project's token cannot build on a common image that has no registry.
blixard image import /opt/images/busybox.tar --name own
BUILDER='--builder-image buildah --builder-cpus 1 --builder-memory 512M'
# shellcheck source=tests/e2b/gateway.sh
. /opt/source/tests/e2b/gateway.sh

work=$(mktemp -d)
cp -r /opt/source/tests/e2b/templates/. /opt/source/tests/e2b/js/package.json /opt/source/tests/e2b/js/templates.ts "$work"
ln -s "$tools/$sdk/node_modules" "$work/"
cd "$work"
code=0
python -m pytest -q --durations=5 --tb=short "$@" || code=1
node --test --test-isolation=none --test-reporter=spec templates.ts || code=1
[ $code = 0 ] || journalctl -q -u blixard-sandbox
exit $code

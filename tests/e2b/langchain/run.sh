#!/bin/sh
# Runs the sandbox suite of langchain-tests on a host of a lab.
#   run.sh [OPTION OF PYTEST]...
set -eu
sdk=langchain
# shellcheck source=tests/e2b/gateway.sh
. /opt/source/tests/e2b/gateway.sh

# The suite needs python3 in the guest, so the image is Debian with the files of this host's Python.
root=$(mktemp -d)
tar -xf /opt/images/debian.tar -C "$root" --exclude './dev/?*'
mkdir "$root/opt/libraries"
cp -a /usr/lib/python3.* "$root/usr/lib/"
cp -L /usr/bin/python3 "$root/opt/"
ldd /usr/bin/python3 /usr/lib/python3.*/lib-dynload/*.so | grep -o '/lib[^ :]*' | sort -u | while read -r file; do
    [ ! -f "$file" ] || cp -L "$file" "$root/opt/libraries/"
done
printf '#!/bin/sh\nPYTHONHOME=/usr exec %s --library-path /opt/libraries /opt/python3 "$@"\n' \
    /opt/libraries/ld-linux-x86-64.so.2 >"$root/usr/bin/python3"
chmod 755 "$root" "$root/usr/bin/python3"
ln -s python3 "$root/usr/bin/python"
rm -f "$root"/usr/lib/python3.*/sitecustomize.py
chroot "$root" python3 -m compileall -q -x "/test" /usr/lib >/dev/null
tar -cC "$root" . | blixard image import - --name python >/dev/null

cd /opt/source/tests/e2b/langchain
python -m pytest -q -p no:cacheprovider -o asyncio_mode=auto --tb=short -rxs "$@"

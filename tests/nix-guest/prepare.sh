#!/bin/sh
# Creates a flake without inputs in ./flake, and settings for Nix that use no server.
#   prepare.sh BUSYBOX STORE      that program, static if a guest runs it; the value of the setting `store`
# Afterwards: export NIX_CONF_DIR=$PWD/nix-settings NIX_USER_CONF_FILES=/dev/null
set -eu
mkdir -p flake/tools nix-settings
cp "$1" flake/tools/busybox
cp "$(dirname "$0")/flake.nix" flake/
echo '(((import ./flake.nix).outputs { self = null; }).packages.x86_64-linux.default)' >flake/app.nix
echo '{"version": 2, "flakes": []}' >nix-settings/registry.json
cat >nix-settings/nix.conf <<END
store = $2
substituters =
substitute = false
hashed-mirrors =
builders =
flake-registry = $PWD/nix-settings/registry.json
build-users-group =
sandbox = false
# A store below another root always builds in a sandbox, where a dynamic busybox needs its libraries.
sandbox-paths = /lib? /lib64? /usr/lib?
END

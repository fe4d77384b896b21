#!/bin/sh
# Creates target/guest-images/traefik.tar, unless it exists: busybox with Traefik from conda-forge. The folder
# `pebble` beside it has Debian's test server for ACME, and its certificate, which is also in the image.
set -eu
cd "$(dirname "$0")/.."
folder=$PWD/target/guest-images
exec 9<tests/traefik.sh
flock 9
[ ! -e "$folder/traefik.tar" ] || exit 0
sh tests/prerequisites.sh pebble
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
micromamba create -q -y -p "$work/tools" -c conda-forge traefik
mkdir -p "$work/root" "$folder/pebble"
cp "$(command -v pebble)" "$folder/pebble/"
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 3650 -subj /CN=pebble \
    -addext subjectAltName=IP:10.77.0.1 -keyout "$folder/pebble/key.pem" -out "$folder/pebble/cert.pem" 2>/dev/null
tar -C "$work/root" -xf "$folder/busybox.tar"
strip -o "$work/root/bin/traefik" "$work/tools/bin/traefik"
# It needs the loader, but no library.
install -D /lib64/ld-linux-x86-64.so.2 "$work/root/lib64/ld-linux-x86-64.so.2"
cp "$folder/pebble/cert.pem" "$work/root/pebble.pem"
# In an emulated guest, Traefik takes many minutes to create the key of its account.
key=$(openssl genrsa 2048 | openssl rsa -traditional -outform DER 2>/dev/null | base64 -w0)
echo "{\"acme\": {\"Account\": {\"Email\": \"admin@site.test\", \"PrivateKey\": \"$key\"}}}" |
    install -D -m 600 /dev/stdin "$work/root/certificates/acme.json"
tar -C "$work/root" --numeric-owner -cf "$folder/traefik.tar.new" .
mv "$folder/traefik.tar.new" "$folder/traefik.tar"

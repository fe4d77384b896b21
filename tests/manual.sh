#!/bin/sh
# Builds the manual as a book in target/manual.
#   manual.sh [check]
# `check` also checks links and anchors: in the book, in all Markdown files, and where other files name a page.
# It does not follow links to other servers.
set -eu
cd "$(dirname "$0")/.."

# tool NAME VERSION: installs a missing program below target. conda-forge saves minutes of compiling, so
# each VERSION is the newest that it has.
tool() {
    PATH=$PWD/target/$1/bin:$PATH
    if ! command -v "$1" >/dev/null && command -v micromamba >/dev/null; then
        timeout 120 micromamba create -q -y -p "$PWD/target/$1" -c conda-forge "$1=$2" >&2 || :
    fi
    command -v "$1" >/dev/null || ${CARGO:-cargo} install --locked --root "target/$1" --version "~$2" "$1"
}

tool mdbook 0.5
mdbook build docs
echo "the manual begins at target/manual/index.html"
[ "${1:-}" = check ] || exit 0

unlisted=$(find docs -name '*.md' ! -name SUMMARY.md | while read -r page; do
    grep -qF "(${page#docs/})" docs/SUMMARY.md || echo "$page"
done)
[ -z "$unlisted" ] || { printf 'add these pages to docs/SUMMARY.md:\n%s\n' "$unlisted" >&2; exit 1; }

# The book and the packages contain only this folder.
if grep -n '](\.\./' docs/*.md || grep -n '](\.\./\.\./' docs/*/*.md; then
    echo "these links lead out of docs/: name the file without a link" >&2
    exit 1
fi

# Messages, comments, alert rules and settings name a page by its path in the source or on a host.
mkdir -p target
folders='(docs|share/doc/blixard)'
grep -rIoE --exclude-dir=target --exclude-dir=.git --exclude-dir=node_modules \
    "\b$folders/[A-Za-z0-9/-]+\.(md|json|yaml)(#[a-z0-9_-]+)?" . |
    sed -E "s,^([^:]*):$folders/(.*),- [\1](../docs/\3)," >target/named-pages.md

tool lychee 0.23
{
    echo target/named-pages.md
    find . \( -name target -o -name .git -o -name node_modules \) -prune -o -name '*.md' -print
    # The links of 404.html depend on the server.
    find target/manual -name '*.html' ! -name 404.html
} | lychee --offline --include-fragments --no-progress --files-from - ||
    { echo "in target/named-pages.md, the text of a link is the file that names the page" >&2; exit 1; }

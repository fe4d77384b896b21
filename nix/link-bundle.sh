#!/bin/sh
# Gives blixard-bundle the names of the programs that it contains.
#   link-bundle.sh FOLDER-OF-PROGRAMS
set -eu
cd "$1"
for program in blixard-node blixard-names; do
    rm -f $program
    ln blixard-bundle $program
done

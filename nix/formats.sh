# shellcheck shell=sh disable=SC2154 # the caller sets `work` and `out`
# Functions that build the formats of packages. package.sh and guest-kernel.sh read them, and set `work` (a
# temporary folder), `out` (the folder for packages) and SOURCE_DATE_EPOCH.

# fail CODE MESSAGE
fail() { echo "${0##*/}: $2" >&2; exit "$1"; }
usage() { sed -n 's/^#   /usage: /p' "$0" >&2; exit 2; }

# check_formats FORMATS: exits unless this machine can build all of them.
check_formats() {
    for format in $1; do
        case $format in
        deb) program=dpkg-deb package=dpkg ;;
        rpm) program=rpmbuild package=rpm ;;
        tar) program=tar package=tar ;;
        *) fail 2 "there is no format $format; there are: deb rpm tar" ;;
        esac
        command -v $program >/dev/null || fail 3 "$program is missing; install the package $package"
    done
}

same_time() { find "$1" -exec touch -h -d "@$SOURCE_DATE_EPOCH" {} +; }

# build_deb ROOT FILE-NAME: ROOT has the files, and DEBIAN with the control file and the scripts.
build_deb() {
    (cd "$1" && find usr -type f -print0 | sort -z | xargs -0 md5sum) >"$1/DEBIAN/md5sums"
    chmod 755 "$1"/DEBIAN/p*
    same_time "$1"
    # With several threads xz gives other bytes. Ubuntu's default is a method that Debian 11 cannot read.
    # The default level takes several times as long as level 1.
    DPKG_DEB_COMPRESSOR_TYPE=${DPKG_DEB_COMPRESSOR_TYPE:-xz} \
        dpkg-deb --root-owner-group --threads-max=1 -z1 -b "$1" "$out/$2" >&2
}

# build_rpm FILE-NAME ARGUMENT-OF-RPMBUILD...: tests save time with RPM_PAYLOAD=w.ufdio, which does not
# compress.
build_rpm() {
    file=$1
    shift
    rpmbuild -bb --quiet --target x86_64 \
        -D "_topdir $work/rpmbuild" -D "_rpmdir $out" -D "_rpmfilename $file" \
        -D "_buildhost localhost" -D "use_source_date_epoch_as_buildtime 1" -D "clamp_mtime_to_source_date_epoch 1" \
        -D "_binary_payload ${RPM_PAYLOAD:-w1.xzdio}" "$@" >&2
}

# build_tar FILE-NAME FOLDER ENTRY...
build_tar() {
    file=$1 folder=$2
    shift 2
    # A pipe would hide a failure of tar.
    tar -C "$folder" --sort=name --owner=0 --group=0 --numeric-owner --format=gnu -cf "$work/tar" "$@"
    gzip -n <"$work/tar" >"$out/$file"
}

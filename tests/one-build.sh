# Settings for a build that runs once and is not debugged. To be sourced.
#
# Incremental compilation and debug information make the first build slower. Each code generation unit of a
# crate gets its own copy of a shared function, so there are only as many units as processors.
CARGO_PROFILE_DEV_CODEGEN_UNITS=$(nproc)
export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false CARGO_PROFILE_DEV_CODEGEN_UNITS

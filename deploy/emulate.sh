#!/bin/sh
# Runs a program that was built for another processor.
#
#   deploy/emulate.sh TRIPLE PROGRAM [ARGUMENT...]
#
# All of its libraries are the cross compiler's. Where some come from an installed libc6:arm64, the first thread that a
# program starts never begins.
triple=$1
shift
exec "qemu-${triple%%-*}" -L "/usr/$triple" -E "LD_LIBRARY_PATH=/usr/$triple/lib" "$@"

#!/bin/sh
# Runs the tested program with the fallbacks that it uses on systems other than Linux.
NIGHTJAR_PORTABLE=1 exec "${NIGHTJAR_BIN:-${CARGO_BIN_EXE_nightjar:?run the tests through Cargo, or set NIGHTJAR_BIN}}" "$@"

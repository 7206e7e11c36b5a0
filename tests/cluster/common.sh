# Sourced by the cluster's scripts. They run in its folder, with its programs on PATH.
set -euo pipefail
here=$(dirname "${BASH_SOURCE[0]}")

# until_true SECONDS COMMAND...
until_true() {
    local deadline=$((SECONDS + $1))
    until "${@:2}" > /dev/null 2>&1; do
        ((SECONDS < deadline)) || { echo "Waited $1 s in vain for: ${*:2}" >&2; return 1; }
        sleep 0.2
    done
}

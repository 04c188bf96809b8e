# Shared helpers that the scripts in tests/kernel and tests/systemd load with `source`.
set -euo pipefail
PATH=$PATH:/usr/sbin:/sbin
here=$(dirname "$(realpath "$0")")
project=$(realpath "$here/../..")
cache=${XDG_CACHE_HOME:-$HOME/.cache}/raftstore
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# fail MESSAGE: exit with a status that no test uses
fail() {
  echo "$0: $1" >&2
  exit 125
}

# need PROGRAM:PACKAGE...: fail unless all these programs are installed
need() {
  local pair missing=()
  for pair in "$@"; do
    command -v "${pair%:*}" >/dev/null || missing+=("${pair#*:}")
  done
  [ ${#missing[@]} -eq 0 ] || fail "Type \`apt install ${missing[*]}\` first."
}

# usage: print the comment at the top of the script
usage() {
  sed -n '2,/^[^#]/s/^# \?//p' "$0"
}

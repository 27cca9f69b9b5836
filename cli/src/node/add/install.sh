#!/bin/sh
# Unpacks the archive on standard input into /usr/local, if its programs run on this machine.
set -eu
umask 022
work=$(mktemp -d /usr/local/.swarm.XXXXXX)
trap 'rm -rf "$work"' EXIT
cd "$work"
tar -xzf -
if ! cause=$(bin/swarmd --version 2>&1 && bin/swarm --version 2>&1); then
    echo "the programs do not run there ($(echo "$cause" | tail -n 1)): pass --archive with the result of deploy/archive" >&2
    exit 1
fi
sync -f .
# swarmd comes last, because it marks the installation as complete.
{ find . -type f ! -path ./bin/swarmd && echo ./bin/swarmd; } | while read -r file; do
    mkdir -p "/usr/local/${file%/*}"
    mv -f "$file" "/usr/local/$file"
done
# SELinux labels files by the directory in which they were created.
! command -v restorecon >/dev/null || restorecon -R /usr/local/bin /usr/local/lib/systemd

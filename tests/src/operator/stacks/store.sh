#!/bin/sh
# The program of a generated store. It appends numbered records to each directory in $PLACES, syncs them, and then acknowledges them in /ledger.
# shellcheck disable=SC2154  # store.rs sets the environment
[ -z "$BROKEN" ] || exit 1
[ -z "$NEEDS" ] || echo QUIT | nc -w 2 "$NEEDS" 6379 | grep -q OK || exit 1
echo "start $VERSION $NODE" >>"/ledger/$STORE.calls"
name=$STORE.$SLOT count=0 left=-1
file=$name${BY_HOSTNAME:+@$(hostname)}
trap 'signalled=1; left=$STOP_RECORDS' TERM
sleep "$START_SECONDS"
redis-server --protected-mode no --save '' >/dev/null &
echo "$TASK $NODE $PLACES" >>/ledger/tasks
mkdir -p /rows
for place in $PLACES; do
    dir=${place%%=*}
    ln -sf "$dir/$file.${dir#/}" "/rows$dir"
done
while [ "$left" -ne 0 ]; do
    left=$((left - 1)) count=$((count + 1))
    record="$TASK $count"
    # Each record starts a new line, because a power cut may have torn the previous one.
    for place in $PLACES; do
        rows=/rows${place%%=*}
        printf '\n%s\n' "$record" >>"$rows" && dd if=/dev/null of="$rows" conv=notrunc,fsync status=none || exit 1
    done
    echo "$record" >>"/ledger/$name"
    [ -n "$signalled" ] || echo "runs $TASK" >>"/ledger/$STORE.calls"
    sleep 0.4
done

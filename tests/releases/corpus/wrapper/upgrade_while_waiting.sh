# The installation is replaced while a candidate waits. Its program still ends when the candidate is killed.
. "$SUPPORT/wrapper.sh"

package='import artemis; print(artemis.__path__[0])'
mkdir site
ln -s "$(python -c "$package")" site/artemis
artemis run "$NAME" --instance a "${NO_PORT[@]}" --primary -- sleep 300 &
first=$!
await has_primary
PYTHONPATH=$PWD/site artemis run "$NAME" --instance b "${NO_PORT[@]}" --primary --ttl 6s -- \
    sh -c 'trap "" TERM; sleep 300 & echo $! > worker; wait' &
second=$!
await 'api_shows "locks?name=primary/$NAME" waiting'

ln -sfn "$("$WORKING_TREE_BIN/python" -c "$package")" site/artemis
kill $first
await 'test -s worker && has_primary'
report worker
kill -KILL $second
artemis run "$NAME" --instance b "${NO_PORT[@]}" --primary -- bash -c '. "$SUPPORT/wrapper.sh"; report worker'
# The killed candidate could not unregister, so its instance would stay listed until its lease expires.
artemis unregister "$NAME" b > /dev/null || true

# Result:
# worker runs
# worker has ended
# [exit 0]

# A deposed primary whose script uses kill 0 competes again.
. "$SUPPORT/wrapper.sh"

touch terms
setsid artemis run "$NAME" --instance a "${NO_PORT[@]}" --primary -- \
    bash -c 'trap "trap \"\" TERM; kill 0; sleep 0.5" EXIT; sleep 300 & echo elected >> terms; wait' &
await 'test -s terms && has_primary'
artemis locks "primary/$NAME" --revoke > /dev/null
await "! is_running $! || test \$(wc -l < terms) = 2"
cat terms
kill $!
wait

# Result:
# elected
# elected
# [exit 0]

# SIGTERM for the whole job lets a worker below a shell clean up.
. "$SUPPORT/wrapper.sh"

echo 'trap "trap \"\" TERM; sleep 1; echo clean; exit" TERM; sleep 300 & touch ready; wait' > worker
setsid artemis lock "$NAME" -- sh -c 'sh worker; echo finished' &
await 'test -e ready'
kill -TERM -$!
wait $!

# Result:
# clean
# [exit 143]

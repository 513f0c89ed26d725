# A script stops a command in the background with SIGINT.
. "$SUPPORT/wrapper.sh"

artemis run "$NAME" "${NO_PORT[@]}" -- sh -c 'echo $$ > job; exec sleep 300' &
await 'test -s job && grep -q sleep /proc/$(cat job)/comm && api_shows "instances?service=$NAME" instance_id'
kill -INT $!
if ignores_sigint job; then kill -USR1 $!; fi
# Up to 0.4.0, the command sleeps on if one of its other threads takes the signals. A further, harmless one wakes it.
await "! kill -CHLD $!"
wait $!

# Result since 0.2.0:
# [exit 130]

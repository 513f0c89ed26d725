# A script stops a command in the background with SIGINT.
. "$SUPPORT/wrapper.sh"

artemis run "$NAME" "${NO_PORT[@]}" -- sleep 300 &
await 'api_shows "instances?service=$NAME" instance_id'
kill -INT $!
kill -USR1 $!  # ends a program that has ignored SIGINT
# Up to 0.4.0, the command sleeps on if one of its other threads takes the signals. A further, harmless one wakes it.
await "! kill -CHLD $!"
wait $!

# Result since 0.2.0:
# [exit 130]

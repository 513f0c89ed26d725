# A primary's script succeeds and leaves a loop behind. Callers must no longer be sent to it.
. "$SUPPORT/wrapper.sh"

mkfifo gate
artemis run "$NAME" --instance a "${NO_PORT[@]}" --primary -- sh -c 'for n in $(seq 30); do sleep 10; done & read x < gate' &
await has_primary
echo > gate
give_up=$((SECONDS + 8))
while has_primary && ((SECONDS < give_up)); do sleep 0.2; done
if has_primary; then echo "still the primary"; else echo "unlisted"; fi
kill $!
wait

# Result:
# unlisted
# [exit 0]

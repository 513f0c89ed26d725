# The output of a job is whole when the command returns, although its writer outlives the script.
. "$SUPPORT/wrapper.sh"

artemis lock "$NAME" -- bash -c 'exec > >(sleep 2; cat > output); echo whole'
cat output

# Result:
# whole
# [exit 0]

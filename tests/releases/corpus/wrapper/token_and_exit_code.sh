# A program under a lock gets the fencing token, excludes others, and passes on its exit code.
artemis lock "$NAME" -- sh -c '
    test "$ARTEMIS_LOCK_TOKEN" -gt 0 && echo "holds $ARTEMIS_LOCK_NAME"
    artemis lock "$NAME" --wait 0 -- echo "a second holder"
    echo "another contender exits with $?"
    artemis kv put "$NAME/done" yes > /dev/null
    exit 7'

# Result:
# holds NAME
# another contender exits with 1
# [exit 7]
# [key NAME/done]

# A job with a pseudo-terminal prunes one key, beside a file of comments. Without CI it looks like a person who is still reading.
# The status is that of terminal.py, which gives up after 12 s. The command itself would fail after 2 minutes.
unset CI
mkdir files
echo "# Nothing yet." > files/later.yaml
echo "keys: [{key: $NAME/a, value: a}, {key: $NAME/b, value: b}]" > files/keys.yaml
artemis apply -f files --set "$NAME" >&2
echo "keys: [{key: $NAME/a, value: a}]" > files/keys.yaml
python "$SUPPORT/terminal.py" "" artemis apply -f files --set "$NAME" --prune

# Result:
# [exit 124]
# [key NAME/a]
# [key NAME/b]

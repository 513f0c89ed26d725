# A job with a pseudo-terminal and the variable CI prunes one key, beside a file of comments.
export CI=true
mkdir files
echo "# Nothing yet." > files/later.yaml
echo "keys: [{key: $NAME/a, value: a}, {key: $NAME/b, value: b}]" > files/keys.yaml
artemis apply -f files --set "$NAME" >&2
echo "keys: [{key: $NAME/a, value: a}]" > files/keys.yaml
python "$SUPPORT/terminal.py" "" artemis apply -f files --set "$NAME" --prune

# Result:
# [exit 2]
# [key NAME/a]
# [key NAME/b]

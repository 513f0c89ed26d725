# A prune whose files look incomplete is not confirmed.
unset CI
mkdir files
echo "# Nothing yet." > files/later.yaml
echo "keys: [{key: $NAME/a, value: a}, {key: $NAME/b, value: b}]" > files/keys.yaml
artemis apply -f files --set "$NAME" >&2
echo "keys: [{key: $NAME/a, value: a}]" > files/keys.yaml
python "$SUPPORT/terminal.py" no artemis apply -f files --set "$NAME" --prune

# Result:
# [exit 2]
# [key NAME/a]
# [key NAME/b]

# A program inherits descriptors, and may be a script without #!.
. "$SUPPORT/wrapper.sh"

echo 'cat "$1"' > job
chmod +x job
artemis lock "$NAME" -- ./job <(echo inherited)

# Result:
# inherited
# [exit 0]

# A program inherits descriptors, and may be a script without #!.
. "$SUPPORT/wrapper.sh"

echo 'cat "$1"' > job
chmod +x job
artemis lock "$NAME" -- ./job <(echo inherited)

# Result since 0.4.0:
# inherited
# [exit 0]

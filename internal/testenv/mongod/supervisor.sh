# Supervises one mongod for the parent process, which holds this shell's stdin open.
# Each input line starts the mongod. On EOF, which also occurs when the parent
# is killed, the shell kills the mongod and removes its directory.
#   sh -c SCRIPT mongostore-mongod DIR COMMAND...
# Prints "up PID" and "exit CODE" on stdout.
dir=$1
shift
trap '' PIPE # the parent may exit before the last line is printed
# mongod opens a file for each index, and the default limit is as low as 256.
if [ "$(ulimit -S -n)" -lt 10240 ]; then
	ulimit -S -n 64000 || ulimit -S -n "$(ulimit -H -n)" || ulimit -S -n 10240
fi 2>/dev/null
mkdir -m 700 "$dir" "$dir/data" || exit 1
run() {
	"$@" >>"$dir/out" 2>&1 &
	echo $! >"$dir/pid"
	: >"$dir/started"
	echo "up $!"
	wait $!
	code=$?
	rm -f "$dir/pid"
	echo "exit $code"
}
while read -r _; do
	rm -f "$dir/started"
	run "$@" </dev/null &
	# Wait for the pid file, so that the cleanup after EOF can find the process.
	until [ -e "$dir/started" ]; do sleep 0.01; done
done
if pid=$(cat "$dir/pid" 2>/dev/null) && [ -n "$pid" ]; then
	kill -9 "$pid" 2>/dev/null
fi
wait
rm -rf "$dir" || { sleep 1 && rm -rf "$dir"; }

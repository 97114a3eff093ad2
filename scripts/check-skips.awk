# Reads the events of go test -json. It names each test that was skipped for a reason other than
# -short, and fails if no test ran or if the file in the variable skips does not list such a test.
BEGIN {
	while (skips != "" && (got = (getline < skips)) > 0) allowed[$1] = 1
	if (got < 0) {
		print "FAIL: cannot read " skips
		failed = 1
	}
}
!match($0, /"Test":"[^"]*/) { next }
{ test = substr($0, RSTART + 8, RLENGTH - 8) }
/"Action":"(pass|fail)"/ { ran++ }
match($0, /"Output":" +[^ ]+\.go:[0-9]+: /) {
	reason[test] = substr($0, RSTART + RLENGTH)
	sub(/\\n".*/, "", reason[test])
}
/"Action":"skip"/ && reason[test] !~ /^-short: / {
	ran++
	print "skipped: " test ": " reason[test]
	if (skips != "" && !(test in allowed)) {
		print "FAIL: " skips " does not allow that"
		failed = 1
	}
}
END {
	if (!ran) print "FAIL: no test ran; make test/all runs those that -short skips"
	exit failed || !ran
}

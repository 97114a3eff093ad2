# Reads go test -json events and prints each skipped test, except large tests and those with elections.
# Fails if no test ran, or if the variable skips names a file that does not list such a test.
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
/"Action":"skip"/ && reason[test] ~ /^elections: / { ran++; next }
/"Action":"skip"/ && reason[test] !~ /^-short: / {
	ran++
	print "skipped: " test ": " reason[test]
	if (skips != "" && !(test in allowed)) {
		print "FAIL: " skips " does not allow skipping this test"
		failed = 1
	}
}
END {
	if (!ran) print "FAIL: no test ran; add -short=false to TESTFLAGS for tests that -short skips"
	exit failed || !ran
}

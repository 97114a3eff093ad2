package mongod

// For tests in package mongod_test.
var (
	StartOnPort  = startOnPort
	ErrPortTaken = errPortTaken
)

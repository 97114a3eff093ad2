package mongod

// For tests in package mongod_test.
var (
	StartOnPort  = startOnPort
	ReservePort  = reservePort
	ErrPortTaken = errPortTaken
)

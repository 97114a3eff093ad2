package runformat

// The server searches a snapshot's JSON text with these regular expressions, so that a query need not fetch large snapshots.
// They depend on the order of the fields of State. They cannot match inside a payload, because its quotes are escaped.
const (
	// GenerationPattern captures GenerationState.Generation, in hexadecimal.
	GenerationPattern = `,"generation":"([0-9a-f]{24})","input":`
	// CancelPattern matches if State.Cancel is set.
	CancelPattern = `,"cancel":true[,}]`
	// ParentQueuePattern captures ParentLink.Queue. It does not match if the parent is in the default queue, whose name is empty.
	ParentQueuePattern = `"parent":\{"queue":"([^"]*)","generation"`
)

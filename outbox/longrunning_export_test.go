package outbox

// MarkLongRunning records a long-running attempt as the bus does.
var MarkLongRunning = (*Store).markLongRunning

package flow

// Queue returns Options.Queue, which is empty for the default queue.
func (e *Engine) Queue() string { return e.name }

package causes

// AcceptAdvice is the last line of the error of a run whose differences an operator can accept.
const AcceptAdvice = "To continue without a deploy, accept the run's differences in the monitor, or run: mongostore accept RUN"

// MaskCall replaces the run's ID and the numbers in the name of a call with "*", so that it is equal in runs with the same cause.
func MaskCall(call, runID string) string { return maskCall(call, runID) }

package runformat

// RetriedCall returns the state of the call that a Failing names. The run is retrying that call if the result has Attempts.
func (s *GenerationState) RetriedCall(name string) CallState {
	if name == BlockedCall {
		return s.Blocked
	}
	if call := s.Calls[name]; !call.Cancelled {
		return call
	}
	return CallState{}
}

package mongostore

// ExtendClaimTimeout gives the next write of a claim all of Config.OpTimeout, instead of about a second.
func ExtendClaimTimeout(s *Store) { s.extendTimeoutForClaimRetry(true) }

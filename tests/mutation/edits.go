package mutation

import "slices"

// Edits are the rules that a test can break.
var Edits = slices.Concat(ofOutbox, ofRoot)

// ofOutbox breaks rules of package outbox.
var ofOutbox = []Edit{
	{
		Rule: "outbox: waiting delivery is not marked for repair", File: "outbox/append.go",
		Old: "wait && !st.lanes[lane], now)",
		New: "false, now)",
	},
	{
		Rule: "outbox: waiting delivery is not marked for repair", File: "outbox/order.go",
		Old: `"suspect_since", now)),`,
		New: `"unmarked", now)),`,
	},
	{
		Rule: "outbox: claim does not recheck the key", File: "outbox/claim.go",
		Old: "if h.why == free {",
		New: "if true {",
	},
	{
		Rule: "outbox: completion does not promote the next delivery", File: "outbox/finish.go",
		Old: "append(promotion(next), s.endings(left)...)...)",
		New: "s.endings(left)...)",
	},
	{
		Rule: "outbox: completion does not promote the next delivery", File: "outbox/finish.go",
		Old: `f.d.lane != "" && f.d.next == ""`,
		New: `f.d.lane != ""`,
	},
}

// ofRoot breaks rules of the root package.
var ofRoot = []Edit{
	{
		Rule: "commit does not compare the version", File: "internal/document/filter.go",
		Old: `dst = rawbson.AppendWhole(dst, "version", c.Old)`,
		New: "",
	},
	{
		Rule: "in-flight commit is reported as failed", File: "commit_outcome.go",
		Old: "h.remember(a) // as it was mended",
		New: `return false, errors.New("the version has not moved"), nil // as it was mended`,
	},
	{
		Rule: "commit does not compare the commit ID", File: "internal/document/filter.go",
		Old: "if c.Base.Version != 0 {",
		New: "if false {",
	},
	{
		Rule: "ack does not check the lease token", File: "internal/document/filter.go",
		Old: `if c.Acks.Token != "" {`,
		New: "if false {",
	},
	{
		Rule: "ack does not check the lease token", File: "internal/document/lease.go",
		Old: `return append(ByID(id), e("lease.token", token))`,
		New: "return ByID(id)",
	},
	{
		Rule: "ack does not check the lease token", File: "internal/document/lease.go",
		Old: `return append(AnyID(ids), e("lease.token", op("$in", tokens)))`,
		New: "return AnyID(ids)",
	},
	{
		Rule: "claim does not check which leases it won", File: "internal/document/lease.go",
		Old: `Filter: append(AnyID(ids), e("lease.token", token))`,
		New: "Filter: AnyID(ids)",
	},
	{
		Rule: "claim returns entries from a stale read", File: "internal/document/claim.go",
		Old: "return append(filter, r.pendingIs(\"$eq\", read)...), op(",
		New: "return filter, op(",
	},
	{
		Rule: "concurrent commits share sequence numbers", File: "internal/sequence/allocator.go",
		Old: "t.batch.first[kind] + t.offset[kind]",
		New: "t.batch.first[kind]",
	},
	{
		Rule: "SeqBlock ignores other writers", File: "internal/sequence/reserve.go",
		Old: "counters[kind] != r.held[kind].left",
		New: "counters[kind].Last < 0",
	},
	{
		Rule: "group commit hides conflicts", File: "internal/groupcommit/command.go",
		Old: "got[e.Index] = Answer{",
		New: "got[e.Index] = Answer{Matched: true, ",
	},
	{
		Rule: "writes use w:1 without the journal", File: "store.go",
		Old: "return options.Database().\n\t\tSetWriteConcern(cfg.WriteConcern).",
		New: "one := *cfg.WriteConcern\n\tone.W, one.Journal = 1, new(bool)\n\treturn options.Database().\n\t\tSetWriteConcern(&one).",
	},
}

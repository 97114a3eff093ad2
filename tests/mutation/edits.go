package mutation

import "slices"

// Edits are the rules that a test can break.
var Edits = slices.Concat(ofOutbox, ofRoot)

// ofOutbox breaks rules of package outbox.
var ofOutbox = []Edit{
	{
		Rule: "outbox: no suspect mark", File: "outbox/append.go",
		Old: "wait && !st.lanes[lane], now)",
		New: "false, now)",
	},
	{
		Rule: "outbox: no suspect mark", File: "outbox/order.go",
		Old: `"suspect_since", now)),`,
		New: `"unmarked", now)),`,
	},
	{
		Rule: "outbox: no second look", File: "outbox/claim.go",
		Old: "if h.why == free {",
		New: "if true {",
	},
	{
		Rule: "outbox: finish before promote", File: "outbox/finish.go",
		Old: "append(promotion(next), s.endings(left)...)...)",
		New: "s.endings(left)...)",
	},
	{
		Rule: "outbox: finish before promote", File: "outbox/finish.go",
		Old: `f.d.lane != "" && f.d.next == ""`,
		New: `f.d.lane != ""`,
	},
}

// ofRoot breaks rules of the root package.
var ofRoot = []Edit{
	{
		Rule: "cas filter without version", File: "internal/document/filter.go",
		Old: `dst = rawbson.AppendWhole(dst, "version", c.Old)`,
		New: "",
	},
	{
		Rule: "old version is final after a lost reply", File: "commit_outcome.go",
		Old: "h.remember(a) // as it was mended",
		New: `return false, errors.New("the version has not moved"), nil // as it was mended`,
	},
	{
		Rule: "no commits in the filter", File: "internal/document/filter.go",
		Old: "if c.Base.Version != 0 {",
		New: "if false {",
	},
	{
		Rule: "ack without token", File: "internal/document/filter.go",
		Old: `if c.Acks.Token != "" {`,
		New: "if false {",
	},
	{
		Rule: "ack without token", File: "internal/document/lease.go",
		Old: `return append(ByID(id), e("lease.token", token))`,
		New: "return ByID(id)",
	},
	{
		Rule: "ack without token", File: "internal/document/lease.go",
		Old: `return append(AnyID(ids), e("lease.token", op("$in", tokens)))`,
		New: "return AnyID(ids)",
	},
	{
		Rule: "claim without read-back", File: "internal/document/lease.go",
		Old: `Filter: append(AnyID(ids), e("lease.token", token))`,
		New: "Filter: AnyID(ids)",
	},
	{
		Rule: "claim of what was read before", File: "internal/document/claim.go",
		Old: "return append(filter, r.pendingIs(\"$eq\", read)...), op(",
		New: "return filter, op(",
	},
	{
		Rule: "counter that repeats", File: "internal/sequence/allocator.go",
		Old: "t.batch.first[kind] + t.offset[kind]",
		New: "t.batch.first[kind]",
	},
	{
		Rule: "reserve without a look", File: "internal/sequence/reserve.go",
		Old: "counters[kind] != r.held[kind].left",
		New: "counters[kind].Last < 0",
	},
	{
		Rule: "one answer for a shared command", File: "internal/groupcommit/command.go",
		Old: "got[e.Index] = Answer{",
		New: "got[e.Index] = Answer{Matched: true, ",
	},
	{
		Rule: "w:1", File: "store.go",
		Old: "return options.Database().\n\t\tSetWriteConcern(cfg.WriteConcern).",
		New: "one := *cfg.WriteConcern\n\tone.W, one.Journal = 1, new(bool)\n\treturn options.Database().\n\t\tSetWriteConcern(&one).",
	},
}

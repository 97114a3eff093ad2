package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

// Look is what a commit that was not applied reads of its document. One read tells all that it
// can want to know: whether it has landed, who was faster, what can be mended, what is damaged.
func (c *Commit) Look() bson.D {
	fields := bson.D{
		e("version", 1), e("data", op("$type", "$data")), e("commits", 1), e("lease.token", 1),
		e("trace_next", 1), e("last_index", lastTraceIndex), e("seq_hi", 1),
		e("processed", op("$in", bson.A{literal(c.Processed), orEmptyArray("$processed")})), e("types", containerTypes),
	}
	if c.Count(Outbox)+c.Count(Spawns) > 0 {
		fields = append(fields, e("outbox.seq", 1), e("spawns.seq", 1), e("dead.seq", 1), e("dead.kind", 1))
	}
	if len(c.Acks.Keys) > 0 {
		fields = append(fields, e(ackedTimers, 1), e("has_dead", not(isNothing("$dead"))))
	}
	for _, t := range c.Acks.Timers {
		if t.Other != "" || c.Acks.Ambiguous { // a projection refuses a name that begins with a dollar, or comes twice
			return append(fields, e("timers", 1))
		}
	}
	for _, t := range c.Acks.Timers {
		fields = append(fields, e("timers."+t.Field, 1))
	}
	return fields
}

// Adapt makes the commit fit the document as it stands. It reports whether the lease that the
// commit needs is lost, and whether its numbers came too late for the order and must be taken
// anew.
func (c *Commit) Adapt(doc bson.Raw) (leaseLost, behind bool) {
	if token, _ := rawbson.Text(rawbson.Within(doc, "lease", "token")); c.Acks.Token != "" && token != c.Acks.Token {
		return true, false
	}
	if found, _ := doc.Lookup("processed").BooleanOK(); found {
		c.AlreadyProcessed = true
	}
	if c.Trace != nil {
		c.TakeTraceIndex(doc)
	}
	c.TakeTimers(doc)
	c.RemovesLetters, _ = doc.Lookup("has_dead").BooleanOK()
	for _, kind := range Numbered {
		high := highestNumber(doc, kind)
		c.Base.SeqHigh[kind] = max(c.Base.SeqHigh[kind], high)
		behind = behind || c.Count(kind) > 0 && c.Firsts[kind] != 0 && high >= c.Firsts[kind]
	}
	return false, behind
}

// TakeTraceIndex gives the step the index that is next in the document.
func (c *Commit) TakeTraceIndex(doc bson.Raw) {
	if next, ok := rawbson.WholeNumber(doc.Lookup("trace_next")); ok && next >= 0 {
		c.TraceIndex, c.traceStored = next, true
		return
	}
	last, ok := rawbson.WholeNumber(doc.Lookup("last_index"))
	if !ok {
		last = -1
	}
	c.TraceIndex, c.traceStored = last+1, false
}

// TakeTimers acks the timers that still stand at their time. One that was armed anew since it
// fired is left alone.
func (c *Commit) TakeTimers(doc bson.Raw) {
	c.AckedTimers = nil
	for _, t := range c.Acks.Timers {
		if t.Leased && isAckedTimer(doc, t.Field) {
			continue
		}
		for _, name := range []string{t.Field, t.Other} {
			at, ok := ReadSeconds(rawbson.Within(doc, "timers", name))
			if name != "" && ok && at >= t.At-Nanosecond && at <= t.At+Nanosecond {
				own := name == t.Field
				c.AckedTimers = append(c.AckedTimers, AckedTimer{Field: name, At: t.At, Carried: t.Carried && own, Leased: t.Leased && own})
			}
		}
	}
}

// highestNumber is the highest number of a kind that a document shows to have been given.
// Entries of older writers are not in its seq_hi.
func highestNumber(doc bson.Raw, kind Kind) int64 {
	highest, _ := rawbson.WholeNumber(rawbson.Within(doc, "seq_hi", kind.Name()))
	for _, field := range []string{kind.Field(), "dead"} {
		entries, _ := doc.Lookup(field).ArrayOK()
		for e := range rawbson.Elements(bson.Raw(entries)) {
			if of, _ := rawbson.Text(rawbson.Inside(e.Value(), "kind")); field == "dead" && of != kind.Name() {
				continue
			}
			seq, _ := rawbson.WholeNumber(rawbson.Inside(e.Value(), "seq"))
			highest = max(highest, seq)
		}
	}
	return highest
}

package document

import (
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

// needsPipeline reports whether the update has to be a pipeline, at about twice the cost:
//   - if it both acks from and emits into one array, because the server refuses $pull and
//     $push on one path (error 40);
//   - if it cuts an array which another writer may have let grow, because a classic $slice is
//     quadratic in what it cuts (60,000 ids took longer than any timeout);
//   - if the server has to number the step, because AppendTrace keeps being faster;
//   - if it removes the dead letters of acked entries, because dead_at depends on what is left.
func (c *Commit) needsPipeline() bool {
	cuts := c.Mode == ToUpdate && !c.Base.Current && (c.Processed != "" && !c.AlreadyProcessed || c.Trace != nil)
	pulls := false
	for _, kind := range Numbered { // the server refuses $pull and $push of one array
		pulls = pulls || c.Mode != ToFill && len(c.Acks.Seqs[kind]) > 0 && c.Count(kind) > 0 && !(kind == Outbox && c.Replaces)
	}
	return cuts || c.ServerNumbers || pulls || c.RemovesLetters
}

// ReplacesEvents reports whether new events take the place of acked ones, in a classic update: it costs
// half of the pipeline, and shares its command.
func (c *Commit) ReplacesEvents() bool {
	return c.Replaces && c.Mode == ToUpdate && len(c.Emits) > 0 && !c.needsPipeline()
}

// soundness is what a pipeline must find: unlike a classic update, which the server refuses,
// it would write over whatever stands in a field.
func (c *Commit) soundness() bson.Raw {
	if !c.ServerNumbers {
		return containersAreSound
	}
	return rawbson.Must(and(containersAreSound, traceNextIsSound))
}

func (r *Rules) pipeline(c *Commit) bson.A {
	stages := bson.A{op("$set", emptyNulls)}
	if c.ServerNumbers {
		stages = append(stages, op("$set", op("trace_next", nextTraceIndex)))
	}
	if c.RemovesLetters {
		stages = append(stages, op("$set", bson.D{withoutLetters(entriesOf(c.Acks.Keys...).hasLetter())}), op("$set", dropEmptyDead))
	}
	stages = append(stages, op("$set", r.pipelineSet(c)))
	gone, dollars := r.pipelineUnset(c)
	if len(gone) > 0 {
		stages = append(stages, op("$unset", gone))
	}
	if len(dollars) > 0 {
		stages = append(stages, unsetDollarTimers(dollars))
	}
	return stages
}

// pipelineSet puts every value behind $literal: text that starts with a dollar is text.
func (r *Rules) pipelineSet(c *Commit) bson.D {
	var set bson.D
	for field := range rawbson.Elements(whole(func(dst []byte) []byte { return r.appendSet(dst, c) })) {
		switch key := field.Key(); {
		case key == "outbox", key == "spawns", key == "trace_next" && c.ServerNumbers: // made below
		default:
			set = append(set, e(key, literal(field.Value())))
		}
	}
	set = append(set, pipelineArray("outbox", c.Acks.Seqs[Outbox], literal(array(c.appendOutbox)), 0))
	set = append(set, pipelineArray("spawns", c.Acks.Seqs[Spawns], literal(array(c.appendSpawns)), 0))
	switch {
	case c.ServerNumbers:
		set = append(set, pipelineArray("trace", nil, bson.A{numberedStep(c.Trace)}, r.TraceMax), e("trace_next", narrow(afterNumbered)))
	case c.Trace != nil:
		set = append(set, pipelineArray("trace", nil, literal(array(c.appendTrace)), r.TraceMax))
	}
	if c.Processed != "" && !c.AlreadyProcessed {
		set = append(set, pipelineArray("processed", nil, literal(array(c.appendProcessed)), r.ProcessedMax))
	}
	for field := range rawbson.Elements(whole(func(dst []byte) []byte { return r.appendMin(dst, c) })) {
		set = append(set, e(field.Key(), op("$min", bson.A{"$" + field.Key(), field.Value()})))
	}
	return set
}

// pipelineArray is the array without the acked numbers, with the new items at its end, and
// only the newest keep of them; 0 or less keeps all.
func pipelineArray(field string, acked []int64, items any, keep int) bson.E {
	kept := any(orEmptyArray("$" + field))
	if len(acked) > 0 {
		kept = filtered(kept, not(op("$in", bson.A{"$$this.seq", acked})))
	}
	return e(field, newest(concat(kept, items), keep))
}

// newest cuts an array to its last elements; keep 0 or less keeps all.
func newest(array any, keep int) any {
	if keep <= 0 {
		return array
	}
	return op("$slice", bson.A{array, -keep})
}

// pipelineUnset names the fields to remove, and apart from them the timers whose name starts
// with a dollar, as harel writes such a path: $unset refuses these.
func (r *Rules) pipelineUnset(c *Commit) (gone, dollars []string) {
	for field := range rawbson.Elements(whole(func(dst []byte) []byte { return r.appendUnset(dst, c) })) {
		if key, found := strings.CutPrefix(field.Key(), "timers.$"); found {
			dollars = append(dollars, "$"+key)
			continue
		}
		gone = append(gone, field.Key())
	}
	return gone, dollars
}

func unsetDollarTimers(names []string) bson.D {
	rest := any("$timers")
	for _, name := range names {
		rest = op("$unsetField", bson.D{e("field", literal(name)), e("input", rest)})
	}
	return op("$set", op("timers", cond(compare(op("$type", "$timers"), "$eq", "object"), rest, "$timers")))
}

// whole makes a document of what a function appends.
func whole(fields func([]byte) []byte) bson.Raw { return rawbson.End(fields([]byte{0, 0, 0, 0}), 0) }

// array makes an array of what a function appends.
func array(items func([]byte) []byte) bson.RawValue {
	return bson.RawValue{Type: bson.TypeArray, Value: whole(items)}
}

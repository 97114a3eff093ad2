package document

import (
	"fmt"
	"hash/crc32"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

// Run describes the sequence numbers of one kind that an execution owns: those above its highest number, up to
// Last. Any process may use them without writing to a counter. The zero value means that none is stored.
type Run struct {
	Last int64 // 0 if the execution has no usable run
	// Interrupted is true if a writer that ignores runs may have used a number that seq_hi does not show, as
	// the Python library harel does. Only a number that is new from the counter is sure to be higher.
	Interrupted bool

	checksum int64
}

// runKey returns the key in seq_hi that holds the run of a kind.
func runKey(kind Kind) string { return kind.Name() + "_run" }

// runChecksum ties a run to one version of one execution. A run that is damaged or copied, or whose execution
// was committed by a writer that ignores runs, fails the check and is not used.
func runChecksum(id string, kind Kind, version, high, last int64) int64 {
	return int64(crc32.ChecksumIEEE(fmt.Appendf(nil, "%s %d %d %d %s", kind.Name(), version, high, last, id)))
}

// readRun reads a run from the seq_hi field of an execution at the given version.
func readRun(id string, kind Kind, version int64, seqHigh bson.RawValue) Run {
	stored := rawbson.Field(seqHigh, runKey(kind))
	if rawbson.IsMissing(stored) {
		return Run{}
	}
	high, _ := rawbson.WholeNumber(rawbson.Field(seqHigh, kind.Name()))
	last, _ := rawbson.WholeNumber(rawbson.Field(stored, "last"))
	checksum, ok := rawbson.WholeNumber(rawbson.Field(stored, "check"))
	if !ok || checksum != runChecksum(id, kind, version, high, last) {
		return Run{Interrupted: true}
	}
	return Run{Last: last, checksum: checksum}
}

// runAfter returns the run of a kind once the commit has been applied. A commit that takes no numbers of that
// kind keeps the run, and renews its checksum.
func (c *Commit) runAfter(kind Kind) Run {
	base, last := c.Base.Runs[kind], c.runLast[kind]
	if c.Count(kind) == 0 {
		last = base.Last
	}
	if last == 0 {
		return Run{Interrupted: base.Interrupted}
	}
	high := max(c.Base.SeqHigh[kind], c.LastSeq(kind))
	return Run{Last: last, checksum: runChecksum(c.ID, kind, c.OldVersion+1, high, last)}
}

// appendRuns appends the runs that the commit stores, with prefix before each key.
func (c *Commit) appendRuns(dst []byte, prefix string) []byte {
	for _, kind := range SequencedKinds {
		if run := c.runAfter(kind); run.Last != 0 {
			dst = rawbson.AppendDocument(dst, prefix+runKey(kind), func(dst []byte) []byte {
				return rawbson.AppendInt(rawbson.AppendInt(dst, "last", run.Last), "check", run.checksum)
			})
		}
	}
	return dst
}

// appendRunsUnchangedConditions appends filter conditions that the runs are still as they were read. For a value
// that was never loaded, no commit ID rules out an execution that was deleted and recreated since.
func (c *Commit) appendRunsUnchangedConditions(dst []byte) []byte {
	for _, kind := range SequencedKinds {
		if run := c.Base.Runs[kind]; run.Last != 0 {
			dst = rawbson.AppendInt(dst, "seq_hi."+runKey(kind)+".check", run.checksum)
		}
	}
	return dst
}

// refreshRun rereads a run from doc, and notes if the commit relied on a run that has changed.
func (c *Commit) refreshRun(doc bson.Raw, kind Kind) {
	before, stored := c.Base.Runs[kind], readRun(c.ID, kind, c.OldVersion, doc.Lookup("seq_hi"))
	c.Base.Runs[kind] = stored
	// An earlier send may still be in flight. New numbers are safe only if its filter can no longer match.
	if before.Last != 0 && before.checksum != stored.checksum {
		c.runHasChanged = true
	}
}

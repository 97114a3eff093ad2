package document

import (
	"fmt"
	"hash/crc32"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// SeqRange is a range of sequence numbers of one kind that is reserved for an execution. It starts above the highest
// number that the execution has used, and ends at Last. Any process may use these numbers for the execution without
// writing to a counter. The zero value means that no range is stored.
//
// The field seq_hi has the highest numbers that the execution has used, as {outbox?, spawn?}. A range is stored beside its kind's number,
// under rangeKey, as {last, check}.
type SeqRange struct {
	Last int64 // 0 if the execution has no usable range
	// Interrupted is true if a writer that ignores ranges, such as the Python library harel, may have used a number that seq_hi does
	// not show. The next number must then be newly taken from the counter. A number that was reserved earlier could be lower than that
	// writer's, which would put the execution's events out of order.
	Interrupted bool

	checksum int64
}

// rangeKey returns the key in seq_hi that holds the range of a kind. The suffix is part of the storage format.
func rangeKey(kind Kind) string { return kind.Name() + "_run" }

// rangeChecksum ties a range to one version of one execution. A range fails the check, and is not used, if it is
// damaged, was copied from another execution, or predates a commit by a writer that ignores ranges.
func rangeChecksum(id string, kind Kind, version, high, last int64) int64 {
	return int64(crc32.ChecksumIEEE(fmt.Appendf(nil, "%s %d %d %d %s", kind.Name(), version, high, last, id)))
}

// readRange reads a range from the seq_hi field of an execution at the given version.
func readRange(id string, kind Kind, version int64, seqHigh bson.RawValue) SeqRange {
	stored := rawbson.Field(seqHigh, rangeKey(kind))
	if rawbson.IsMissing(stored) {
		return SeqRange{}
	}
	high, _ := rawbson.WholeNumber(rawbson.Field(seqHigh, kind.Name()))
	last, _ := rawbson.WholeNumber(rawbson.Field(stored, "last"))
	checksum, ok := rawbson.WholeNumber(rawbson.Field(stored, "check"))
	if !ok || checksum != rangeChecksum(id, kind, version, high, last) {
		return SeqRange{Interrupted: true}
	}
	return SeqRange{Last: last, checksum: checksum}
}

// rangeAfter returns the range of a kind once the commit has been applied. A commit that takes no numbers of that kind
// keeps the range, and updates its checksum.
func (c *Commit) rangeAfter(kind Kind) SeqRange {
	base := c.Base.SeqRanges[kind]
	last := c.rangeLast[kind]
	if c.Count(kind) == 0 {
		last = base.Last
	}
	if last == 0 {
		return SeqRange{Interrupted: base.Interrupted}
	}
	high := max(c.Base.SeqHigh[kind], c.LastSeq(kind))
	return SeqRange{Last: last, checksum: rangeChecksum(c.ID, kind, c.OldVersion+1, high, last)}
}

// appendRanges appends the ranges that the commit stores, with prefix before each key.
func (c *Commit) appendRanges(dst []byte, prefix string) []byte {
	for _, kind := range SequencedKinds {
		if r := c.rangeAfter(kind); r.Last != 0 {
			dst = rawbson.AppendDocument(dst, prefix+rangeKey(kind), func(dst []byte) []byte {
				return rawbson.AppendInt(rawbson.AppendInt(dst, "last", r.Last), "check", r.checksum)
			})
		}
	}
	return dst
}

// appendRangesUnchangedConditions appends filter conditions that the execution's ranges are still as they were read. The commit ID
// in the filter normally ensures that, but the filter has none if the caller never loaded the execution. The commit could then
// match a deleted and recreated execution, and use numbers from a range that the new execution does not own.
func (c *Commit) appendRangesUnchangedConditions(dst []byte) []byte {
	for _, kind := range SequencedKinds {
		if r := c.Base.SeqRanges[kind]; r.Last != 0 {
			dst = rawbson.AppendInt(dst, "seq_hi."+rangeKey(kind)+".check", r.checksum)
		}
	}
	return dst
}

// refreshRange rereads a range from doc, and records whether the commit relied on a range that has changed.
func (c *Commit) refreshRange(doc bson.Raw, kind Kind) {
	before := c.Base.SeqRanges[kind]
	stored := readRange(c.ID, kind, c.OldVersion, doc.Lookup("seq_hi"))
	c.Base.SeqRanges[kind] = stored
	// Ask for new numbers only if the stored checksum has changed. An earlier attempt of this commit may still be in flight with the
	// old numbers, and only a changed checksum guarantees that its filter cannot match.
	if before.Last != 0 && before.checksum != stored.checksum {
		c.rangeHasChanged = true
	}
}

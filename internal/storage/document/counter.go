package document

import "go.mongodb.org/mongo-driver/v2/bson"

// The counters collection has one counter for each of SequencedKinds, whose _id is the kind's Name:
//   - n is the last number taken.
//   - by identifies the last reservation of numbers in advance; see sequence.Counter.
//   - block_above and block_last are the bounds of the latest block; see TakeBlockUpdate.
//   - floor invalidates the ranges that end at or below it.

// minRestoreStep is the smallest amount by which an operator raises a counter after restoring a backup.
const minRestoreStep = 1_000_000

// CountLimit is far above any real sequence number, version or trace index. A stored value that reaches it is damaged.
const CountLimit int64 = 1 << 62

// TakeBlockUpdate returns the update that takes a block of numbers from a counter, to be divided into ranges (see SeqRange). It
// takes maxSize numbers, or fewer if the counter would exceed limit, but at least minSize. The counter's value is the stored field n,
// and the new block runs from block_above+1 to n. A damaged n is left as it is.
//
// An execution that was restored from a backup would reuse numbers from its range. So after a restore an operator raises the
// counter, which the update detects because n is at least minRestoreStep above block_last. The update then moves n to at least
// restartAt, and stores that value as the counter's floor, which invalidates all existing ranges. A counter's first block also sets
// the floor, because the counter may have been lost and recreated.
//
// Callers pass the Unix time in microseconds as restartAt, and a time one minute earlier as limit. Near the limit, blocks and
// ranges shrink to the numbers that are left. After a restore, a counter therefore supplies about 2,000 full ranges per second.
// Beyond that rate, commits write to the counter more often.
func TakeBlockUpdate(minSize, maxSize, limit, restartAt int64) bson.A {
	ifValid := func(value any, otherwise string) bson.D { return cond(op("$isNumber", "$n"), value, otherwise) }
	plus := func(path string, n int64) bson.D { return op("$add", bson.A{path, n}) }
	hadBlock := op("$isNumber", "$block_last")
	wasRaised := cond(hadBlock, compare("$n", "$gte", plus("$block_last", minRestoreStep)), false)
	return bson.A{
		op("$set", op("n", ifValid(cond(wasRaised, op("$max", bson.A{"$n", restartAt}), "$n"), "$n"))),
		op("$set", bson.D{
			e("floor", ifValid(cond(and(hadBlock, not(wasRaised)), "$floor", "$n"), "$floor")), e("block_above", ifValid("$n", "$block_above")),
			e("n", ifValid(op("$max", bson.A{plus("$n", minSize), op("$min", bson.A{plus("$n", maxSize), limit})}), "$n")),
		}),
		op("$set", op("block_last", ifValid("$n", "$block_last"))),
	}
}

// RestartCounterUpdate returns the update that raises a counter to at least restartAt, even if its stored value is damaged. The
// update also removes the record of the last block. TakeBlockUpdate then treats the next block as the counter's first and
// invalidates all ranges, even if the counter has moved by less than minRestoreStep.
func RestartCounterUpdate(restartAt int64) bson.A {
	stored := op("$convert", bson.D{e("input", "$n"), e("to", "long"), e("onError", int64(0)), e("onNull", int64(0))})
	return bson.A{
		op("$set", op("n", op("$max", bson.A{cond(compare(stored, "$lt", CountLimit), stored, nil), restartAt}))),
		op("$unset", bson.A{"floor", "block_above", "block_last"}),
	}
}

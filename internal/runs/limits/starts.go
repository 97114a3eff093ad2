package limits

import (
	"cmp"
	"time"
)

// startCountsByTime records when work recently began, to enforce a rate. Each entry is a time in Unix milliseconds and the number of starts
// at or shortly before that time. The oldest entry comes first.
type startCountsByTime [][2]int64

// startBucketsPerPeriod keeps a startCountsByTime short at any rate. Quota.Per is divided into this many buckets, and all starts in a
// bucket share one entry, which counts from the bucket's end. A ticket can thus be admitted one bucket late: about 2 s if Per is a minute.
const startBucketsPerPeriod = 32

func endOfBucket(millis int64, per time.Duration) int64 {
	unit := max((per / startBucketsPerPeriod).Milliseconds(), 1)
	return millis + (unit-millis%unit)%unit
}

func roundUpToMillis(t time.Time) int64 { return t.Add(time.Millisecond - 1).UnixMilli() }

// expiryOfStart returns when a start stops counting against a rate with the period per.
func expiryOfStart(millis int64, per time.Duration) time.Time {
	return time.UnixMilli(endOfBucket(millis, per)).Add(per)
}

// add returns s with n more starts at now. per is the period of the rate.
func (s startCountsByTime) add(n int, now time.Time, per time.Duration) startCountsByTime {
	return s.appendOrMerge([2]int64{roundUpToMillis(now), int64(n)}, per)
}

// appendOrMerge appends entry if it falls in a later bucket than the last entry, and otherwise merges the two. A merged entry has the later
// of the two times, so that no start expires early.
func (s startCountsByTime) appendOrMerge(entry [2]int64, per time.Duration) startCountsByTime {
	if last := len(s) - 1; last >= 0 && endOfBucket(s[last][0], per) >= entry[0] {
		s[last] = [2]int64{max(s[last][0], entry[0]), s[last][1] + entry[1]}
		return s
	}
	return append(s, entry)
}

// compacted returns s without the starts that have expired both for q and for a rate with the period longest. Starts that have expired only
// for q are merged into the larger buckets of longest.
//
// A start that is dated far in the future is moved back to the current bucket, or it would use up the rate for too long. A process with a
// wrong clock can store such a start. An older start may also be dated at the end of its bucket. If Per is then shortened, that time may be
// many of the new buckets ahead.
func (s startCountsByTime) compacted(now time.Time, q Quota, longest time.Duration) (kept startCountsByTime) {
	per := cmp.Or(q.Per, longest)
	latest := endOfBucket(roundUpToMillis(now), per)
	for _, entry := range s {
		if entry[0] > latest+maxClockSkew.Milliseconds() {
			entry[0] = latest
		}
		if expiryOfStart(entry[0], per).After(now) {
			kept = kept.appendOrMerge(entry, per)
		} else if expiryOfStart(entry[0], longest).After(now) {
			kept = kept.appendOrMerge(entry, longest)
		}
	}
	return kept
}

// countedBy returns the starts that count against the rate of q.
func (s startCountsByTime) countedBy(now time.Time, q Quota) startCountsByTime {
	if q.Rate == 0 {
		return nil
	}
	return s.compacted(now, q, q.Per)
}

// latestTime returns the time of the last start in Unix milliseconds. s must not be empty.
func (s startCountsByTime) latestTime() int64 { return s[len(s)-1][0] }

// maxClockSkew is how far ahead the clock of the process that recorded a start may have been.
const maxClockSkew = 10 * time.Second

func (s startCountsByTime) count() (n int) {
	for _, entry := range s {
		n += int(entry[1])
	}
	return n
}

// firstExpiry returns when the oldest start stops counting against a rate with the period per. s must not be empty. The result is rounded
// up to a whole millisecond, which a timer can store exactly.
func (s startCountsByTime) firstExpiry(per time.Duration) time.Time {
	return time.UnixMilli(roundUpToMillis(expiryOfStart(s[0][0], per))).UTC()
}

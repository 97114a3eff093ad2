package limits

import "time"

// startCountsByTime records when work recently began, to enforce a rate. Each entry is a time in Unix milliseconds and the number of starts
// at that time. The oldest entry comes first.
type startCountsByTime [][2]int64

// startBucketsPerPeriod keeps a startCountsByTime short at any rate. Quota.Per is divided into this many buckets, and all starts in a
// bucket share one entry, dated at its end. The cost is that a ticket can be admitted one bucket late: about 2 s if Per is a minute.
const startBucketsPerPeriod = 32

func roundUpStartTime(now time.Time, per time.Duration) int64 {
	unit, millis := max((per/startBucketsPerPeriod).Milliseconds(), 1), now.Add(time.Millisecond-1).UnixMilli()
	return millis + (unit-millis%unit)%unit
}

// add returns s with one more start, recorded at now rounded up. per is the period of the rate.
func (s startCountsByTime) add(now time.Time, per time.Duration) startCountsByTime {
	at := roundUpStartTime(now, per)
	if last := len(s) - 1; last >= 0 && s[last][0] >= at {
		s[last][1]++
		return s
	}
	return append(s, [2]int64{at, 1})
}

// withoutExpired returns the starts that still count against the rate of q, and moves those far in the future back to now. A Per of a day
// rounds starts up by as much as 45 minutes. If Per is then changed to a second, they would otherwise keep counting for that long.
func (s startCountsByTime) withoutExpired(now time.Time, q Quota) (kept startCountsByTime) {
	if q.Rate == 0 {
		return nil
	}
	latest := roundUpStartTime(now, q.Per)
	for _, entry := range s {
		if entry[0] > latest+maxClockSkew.Milliseconds() {
			entry[0] = latest
		}
		if time.UnixMilli(entry[0]).Add(q.Per).After(now) {
			kept = append(kept, entry)
		}
	}
	return kept
}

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
	first := s[0][0]
	for _, entry := range s {
		first = min(first, entry[0])
	}
	return time.UnixMilli(first).Add(per).Add(time.Millisecond - 1).Truncate(time.Millisecond).UTC()
}

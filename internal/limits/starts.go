package limits

import "time"

// startHistory lists when the recent work under a rate began, oldest first. Each entry has a time in Unix milliseconds, and a count.
type startHistory [][2]int64

// startBucketsPerPeriod bounds the length of starts. Rounding the times up costs at most that fraction of the rate.
const startBucketsPerPeriod = 32

func roundUpStartTime(now time.Time, per time.Duration) int64 {
	unit, millis := max((per/startBucketsPerPeriod).Milliseconds(), 1), now.Add(time.Millisecond-1).UnixMilli()
	return millis + (unit-millis%unit)%unit
}

// add returns s with one more start, which was at or before now.
func (s startHistory) add(now time.Time, per time.Duration) startHistory {
	at := roundUpStartTime(now, per)
	if last := len(s) - 1; last >= 0 && s[last][0] >= at {
		s[last][1]++
		return s
	}
	return append(s, [2]int64{at, 1})
}

// withoutExpired returns the starts that count against q. It lowers the times that a longer period has rounded up too far.
func (s startHistory) withoutExpired(now time.Time, q Quota) (kept startHistory) {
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

func (s startHistory) count() (n int) {
	for _, entry := range s {
		n += int(entry[1])
	}
	return n
}

// firstExpiry returns when the first start stops counting, rounded up to a time that a timer stores exactly.
func (s startHistory) firstExpiry(per time.Duration) time.Time {
	first := s[0][0]
	for _, entry := range s {
		first = min(first, entry[0])
	}
	return time.UnixMilli(first).Add(per).Add(time.Millisecond - 1).Truncate(time.Millisecond).UTC()
}

package limits

import (
	"slices"
	"time"

	"github.com/execstore/mongostore/internal/base/wait"
)

// limitUsage counts a limit's holders and recent starts, in total and by key, and estimates the space that they take in its document. If
// the limit is split, the counts are too low until the methods in usage_records.go have added its records.
type limitUsage struct {
	limit             *limitState
	now               time.Time
	total             quotaUsage
	byKey             map[string]quotaUsage
	startsByKey       map[string]startCountsByTime // only the starts that count against each key's current quota
	keysWithStarts    map[string]bool              // the keys that are in limit.KeyStarts, or will be once the work of their holders begins
	holdersInDocument int
	estimatedBytes    int

	records   recordStore
	isKeyRead map[string]bool // the keys whose records need not be read again
}

// These are upper bounds on the JSON size of one holder and of one entry of KeyStarts, not counting the run ID and the key themselves.
const (
	holderOverheadBytes = 128
	maxStartCountsBytes = (startBucketsPerPeriod + 2) * 28
)

func newLimitUsage(l *limitState, now time.Time) *limitUsage {
	u := &limitUsage{limit: l, now: now, byKey: map[string]quotaUsage{}}
	u.total.recentStarts = l.Starts.countedBy(now, l.totalQuota()).count()
	for key, s := range l.KeyStarts {
		u.addKeyStarts(key, s)
		u.reserveSpaceForStarts(key)
	}
	for _, h := range l.Holders {
		u.addHolder(h)
	}
	return u
}

func (u *limitUsage) addHolder(h holder) {
	u.total.slotsHeld++
	u.holdersInDocument++
	u.addToKey(h.Key, quotaUsage{slotsHeld: 1})
	u.estimatedBytes += holderOverheadBytes + maxJSONBytes(h.Run) + maxJSONBytes(h.Key)
	if !h.IsRated {
		return
	}
	cost := CostOf(h.Ticket)
	u.total.recentStarts += cost
	hasRate := u.limit.quotaOfKey(h.Key).Rate > 0
	if hasRate {
		u.addToKey(h.Key, quotaUsage{recentStarts: cost})
	}
	if hasRate || h.IsKeyRated {
		u.reserveSpaceForStarts(h.Key)
	}
}

func (u *limitUsage) addToKey(key string, more quotaUsage) {
	k := u.byKey[key]
	u.byKey[key] = quotaUsage{slotsHeld: k.slotsHeld + more.slotsHeld, recentStarts: k.recentStarts + more.recentStarts}
}

func (u *limitUsage) addKeyStarts(key string, all startCountsByTime) {
	if counted := all.countedBy(u.now, u.limit.quotaOfKey(key)); len(counted) > 0 {
		u.startsByKey = setInMap(u.startsByKey, key, counted)
		u.addToKey(key, quotaUsage{recentStarts: counted.count()})
	}
}

func (u *limitUsage) reserveSpaceForStarts(key string) {
	if u.keysWithStarts[key] {
		return
	}
	u.keysWithStarts = setInMap(u.keysWithStarts, key, true)
	u.estimatedBytes += maxStartCountsBytes + maxJSONBytes(key)
	if u.limit.LongestPer.PerKey > u.limit.quotaOfKey(key).Per { // the key has buckets for both periods
		u.estimatedBytes += maxStartCountsBytes
	}
}

// maxJSONBytes returns an upper bound on the size of text in JSON.
func maxJSONBytes(text string) int {
	n := len(text)
	for _, r := range text {
		if r < ' ' || r == '"' || r == '\\' || r == '\u2028' || r == '\u2029' {
			n += len(`\u0000`) - 1
		}
	}
	return n
}

// isDocumentFull reports whether the limit's document has no space for more holders. Tickets must then wait until holders or starts have
// been dropped or moved to records. Otherwise the document could grow too large to commit.
func (u *limitUsage) isDocumentFull() bool {
	return u.holdersInDocument >= MaxHolders || len(u.keysWithStarts) >= maxKeysWithStarts || u.estimatedBytes >= maxHolderAndStartBytes
}

func (u *limitUsage) freeSlotsInTotal() int { return u.limit.totalQuota().freeSlots(u.total) }

func (u *limitUsage) freeSlotsForKey(key string) int {
	return u.limit.quotaOfKey(key).freeSlots(u.byKey[key])
}

// keysWithoutFreeSlots returns the keys whose quotas are known to admit nothing now.
func (u *limitUsage) keysWithoutFreeSlots() (keys []string) {
	for key := range u.byKey {
		if u.freeSlotsForKey(key) <= 0 {
			keys = append(keys, key)
		}
	}
	for key, q := range u.limit.Overrides {
		if key != "" && q.Concurrency < 0 {
			keys = append(keys, key)
		}
	}
	slices.Sort(keys)
	return slices.Compact(keys)
}

// nextRateRefillTime returns the earliest time at which a past start stops counting against a quota whose Rate is used up. It returns
// the zero time if no such quota has a recorded start.
func (u *limitUsage) nextRateRefillTime() (at time.Time) {
	consider := func(s startCountsByTime, q Quota, isUsedUp bool) {
		if isUsedUp && len(s) > 0 {
			at = wait.EarlierDeadline(at, s.firstExpiry(q.Per))
		}
	}
	total := u.limit.totalQuota()
	consider(u.limit.Starts.countedBy(u.now, total), total, u.total.recentStarts >= total.Rate)
	for key, s := range u.startsByKey {
		q := u.limit.quotaOfKey(key)
		consider(s, q, u.byKey[key].recentStarts >= q.Rate)
	}
	return at
}

package limits

import (
	"slices"
	"time"

	"github.com/execstore/mongostore/internal/wait"
)

// limitUsage counts a limit's holders and recent starts, in total and by key, and estimates the space that they take in its document.
type limitUsage struct {
	limit          *limitState
	total          quotaUsage
	byKey          map[string]quotaUsage
	keysWithStarts int // the number of keys that are in limit.KeyStarts, or will be once the work of their holders begins
	estimatedBytes int
}

// These are upper bounds on the JSON size of one holder and of one entry of KeyStarts, not counting the run ID and the key themselves.
const holderOverheadBytes, maxStartCountsBytes = 128, (startBucketsPerPeriod + 2) * 28

func newLimitUsage(l *limitState) *limitUsage {
	u := &limitUsage{limit: l, total: quotaUsage{recentStarts: l.Starts.count()}, byKey: map[string]quotaUsage{}}
	for key, s := range l.KeyStarts {
		u.addKeyStarts(key, s.count())
	}
	for _, h := range l.Holders {
		u.addHolder(h)
	}
	return u
}

func (u *limitUsage) addHolder(h holder) {
	k := u.byKey[h.Key]
	u.total.slotsHeld, k.slotsHeld = u.total.slotsHeld+1, k.slotsHeld+1
	u.byKey[h.Key] = k
	u.estimatedBytes += holderOverheadBytes + maxJSONBytes(h.Run) + maxJSONBytes(h.Key)
	if h.IsRated {
		u.total.recentStarts++
		if u.limit.quotaOfKey(h.Key).Rate > 0 {
			u.addKeyStarts(h.Key, 1)
		}
	}
}

func (u *limitUsage) addKeyStarts(key string, n int) {
	k := u.byKey[key]
	if k.recentStarts == 0 {
		u.keysWithStarts++
		u.estimatedBytes += maxStartCountsBytes + maxJSONBytes(key)
	}
	k.recentStarts += n
	u.byKey[key] = k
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

// isDocumentFull reports whether the limit's document has no space for more holders. Tickets must then wait even if the quotas allow them,
// or the document could grow too large to commit.
func (u *limitUsage) isDocumentFull() bool {
	return u.total.slotsHeld >= MaxHolders || u.keysWithStarts >= maxKeysWithStarts || u.estimatedBytes >= maxHolderAndStartBytes
}

func (u *limitUsage) freeSlotsInTotal() int { return u.limit.totalQuota().freeSlots(u.total) }

func (u *limitUsage) freeSlotsForKey(key string) int {
	return u.limit.quotaOfKey(key).freeSlots(u.byKey[key])
}

// keysWithoutFreeSlots returns the keys whose quotas admit nothing now.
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

// nextRateRefillTime returns when the next start expires among the quotas whose Rate is used up, or zero if there is no such start. If the
// limit's document is full, it also considers all other keys, because dropping their expired starts frees space for new holders.
func (u *limitUsage) nextRateRefillTime() (at time.Time) {
	consider := func(s startCountsByTime, q Quota, isUsedUp bool) {
		if isUsedUp && len(s) > 0 {
			at = wait.EarlierDeadline(at, s.firstExpiry(q.Per))
		}
	}
	total := u.limit.totalQuota()
	consider(u.limit.Starts, total, u.total.recentStarts >= total.Rate)
	for key, s := range u.limit.KeyStarts {
		q := u.limit.quotaOfKey(key)
		consider(s, q, u.byKey[key].recentStarts >= q.Rate || u.isDocumentFull())
	}
	return at
}

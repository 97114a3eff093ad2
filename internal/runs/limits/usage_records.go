package limits

import (
	"context"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// This file adds the records of a split limit to a limitUsage. A pass reads only the kinds of records that its quotas need. For the quotas
// of keys, it reads only the records of keys with waiting tickets.

// fullKeys holds the keys of a split limit for which a pass has found waiting tickets but no free slot, with their recent starts. The next
// pass checks these keys first, and excludes those that are still full from its queries for waiters. Without this cache, every pass would
// have to discover the full keys again, with up to one query for each.
type fullKeys map[string]startCountsByTime

func (u *limitUsage) fullKeysAmong(keys []string) (full fullKeys) {
	for _, key := range keys {
		if u.limit.IsSplit && u.freeSlotsForKey(key) <= 0 {
			full = setInMap(full, key, u.startsByKey[key])
		}
	}
	return full
}

// addRecordsBeforeChoice adds the records that a pass needs before it chooses tickets: the holders that count against the total quota, and
// the records of the keys in wereFull. It returns those of the keys that still have no free slot.
func (u *limitUsage) addRecordsBeforeChoice(ctx context.Context, wereFull fullKeys) (stillFull []string, _ error) {
	if u.limit.totalQuota().Concurrency > 0 {
		if err := u.addRecordsToTotal(ctx); err != nil {
			return nil, err
		}
	}
	for key, s := range wereFull {
		// A start stops counting only when it expires. So if the cached starts still use up the key's rate, the key is certainly full, and its
		// records need not be read.
		if q := u.limit.quotaOfKey(key); q.Rate > 0 && u.limit.KeyStarts[key] == nil && s.countedBy(u.now, q).count() >= q.Rate {
			u.addKeyStarts(key, s)
			u.isKeyRead = setInMap(u.isKeyRead, key, true)
		}
		stillFull = append(stillFull, key)
	}
	err := u.addRecordsOfKeys(ctx, stillFull)
	return slices.DeleteFunc(stillFull, func(key string) bool { return u.freeSlotsForKey(key) > 0 }), err
}

func (u *limitUsage) addRecordsToTotal(ctx context.Context) error {
	counts, err := u.records.countHolders(ctx, holderRecords.from(u.limit.ID), "")
	u.total.slotsHeld += counts[""]
	return err
}

// addRecordsOfKeys adds the holders and starts in the keys' records to u. Until then, freeSlotsForKey can be too high for these keys.
func (u *limitUsage) addRecordsOfKeys(ctx context.Context, keys []string) error {
	keys = u.takeUnreadKeys(keys)
	withConcurrency := slices.DeleteFunc(slices.Clone(keys), func(key string) bool { return u.limit.quotaOfKey(key).Concurrency <= 0 })
	for some := range slices.Chunk(withConcurrency, maxKeysPerRead) {
		if err := u.addRecordedHolders(ctx, holderRecords.ofKeys(u.limit.ID, some)); err != nil {
			return err
		}
	}
	return u.addRecordedStarts(ctx, keys)
}

// takeUnreadKeys returns the keys whose records have not been added to u yet, and marks them as read. The caller must add those records.
func (u *limitUsage) takeUnreadKeys(keys []string) (unread []string) {
	for _, key := range keys {
		if u.limit.IsSplit && !u.isKeyRead[key] {
			unread = append(unread, key)
			u.isKeyRead = setInMap(u.isKeyRead, key, true)
		}
	}
	return unread
}

func (u *limitUsage) addRecordedHolders(ctx context.Context, filter bson.D) error {
	counts, err := u.records.countHolders(ctx, filter, "$key")
	for key, n := range counts {
		u.addToKey(key, quotaUsage{slotsHeld: n})
	}
	return err
}

func (u *limitUsage) addRecordedStarts(ctx context.Context, keys []string) error {
	withRate := slices.DeleteFunc(slices.Clone(keys), func(key string) bool { return u.limit.quotaOfKey(key).Rate == 0 })
	byKey, err := u.records.readStarts(ctx, withRate)
	for key, s := range byKey {
		u.addKeyStarts(key, s)
	}
	return err
}

package limits

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// encodeAsStored encodes v as a store encodes a snapshot.
func encodeAsStored(t *testing.T, v any) string {
	var text bytes.Buffer
	encoder := json.NewEncoder(&text)
	encoder.SetEscapeHTML(false)
	require.NoError(t, encoder.Encode(v))
	return strings.TrimSuffix(text.String(), "\n")
}

func TestJSONBytesIsAnUpperBound(t *testing.T) {
	for r := rune(1); r < 0x2100; r++ {
		require.GreaterOrEqual(t, maxJSONBytes(string(r)), len(encodeAsStored(t, string(r)))-len(`""`), "%U", r)
	}
}

// fill adds the holders that newHolder returns until the document is full.
func fill(l *limitState, newHolder func(i int) holder) {
	for u := newLimitUsage(l, epoch); !u.isDocumentFull(); {
		h := newHolder(len(l.Holders))
		h.Ticket, h.Version = NewTicketID(epoch), math.MaxInt64
		u.addHolder(h)
		l.Holders = append(l.Holders, h)
	}
}

func TestLimitHasAtMostMaxHolders(t *testing.T) {
	l := &limitState{Declared: &Quotas{}}
	fill(l, func(i int) holder { return holder{Run: fmt.Sprint(i), Key: fmt.Sprint(i)} })
	require.Len(t, l.Holders, MaxHolders)
	require.Zero(t, (&ticketChooser{usage: newLimitUsage(l, epoch)}).remainingAdmissions())
	l.Holders = l.Holders[1:]
	require.Positive(t, (&ticketChooser{usage: newLimitUsage(l, epoch)}).remainingAdmissions())
}

func TestDocumentIsFullWithTooManyRatedKeys(t *testing.T) {
	l := &limitState{Declared: &Quotas{PerKey: Quota{Rate: 5, Per: time.Hour}}, KeyStarts: map[string]startCountsByTime{}}
	for i := range maxKeysWithStarts - 2 {
		l.KeyStarts[fmt.Sprint(i)] = startCountsByTime{{epoch.UnixMilli() + int64(i), 1}}
	}
	require.Zero(t, newLimitUsage(l, epoch).nextRateRefillTime(), "no rate is used up")

	keys := []string{"0", "new", "new", "last"} // only a further key counts
	fill(l, func(i int) holder { return holder{Key: keys[i], IsRated: true} })
	require.Len(t, l.Holders, len(keys))
}

func TestFullKeysAndReopening(t *testing.T) {
	at := func(d time.Duration) startCountsByTime { return startCountsByTime{{epoch.Add(d).UnixMilli(), 1}} }
	l := &limitState{
		Declared:  &Quotas{PerKey: Quota{Concurrency: 1}},
		Holders:   []holder{{Key: ""}, {Key: "closed"}, {Key: "wide"}, {Key: "chosen", IsRated: true}},
		KeyStarts: map[string]startCountsByTime{"used up": at(time.Second), "half used": at(0)},
		Overrides: map[string]Quota{
			"": {Concurrency: -1}, "closed": {Concurrency: -1}, "unused": {Concurrency: -1}, "wide": {Concurrency: 2},
			"chosen": {Rate: 1, Per: time.Second}, "used up": {Rate: 1, Per: time.Hour}, "half used": {Rate: 2, Per: time.Minute},
		},
	}
	u := newLimitUsage(l, epoch)
	require.Equal(t, []string{"", "chosen", "closed", "unused", "used up"}, u.keysWithoutFreeSlots())
	require.Equal(t, epoch.Add(time.Hour+time.Hour/startBucketsPerPeriod), u.nextRateRefillTime())
}

// newLimitWithLongestSettings returns a limit in which everything that limitUsage does not count is as large as it can be.
func newLimitWithLongestSettings() *limitState {
	q := Quota{Concurrency: MaxHolders, Rate: math.MaxInt, Per: math.MaxInt64}
	l := &limitState{Declared: &Quotas{q, q}, Starts: longestStarts(), WakeAt: epoch, PassedAt: epoch}
	l.ID = paddedText(0, "\x01", maxNameBytes)
	for i := range MaxOverrides {
		l.Overrides = setInMap(l.Overrides, paddedText(i, "\x02", maxNameBytes), q)
	}
	for priority := -100; priority <= 100; priority++ {
		l.Rounds = setInMap(l.Rounds, fmt.Sprint(priority), roundRobinPosition{Key: l.ID, Newest: NewTicketID(epoch)})
	}
	return l
}

func paddedText(i int, padding string, size int) string {
	number := fmt.Sprint(i)
	return number + strings.Repeat(padding, max(size-len(number), 0)/len(padding))
}

func longestStarts() (s startCountsByTime) {
	for range startBucketsPerPeriod + 2 {
		s = append(s, [2]int64{epoch.UnixMilli(), 999_999_999})
	}
	return s
}

func TestFullLimitFitsInADocument(t *testing.T) {
	const maxRunIDBytes, spareBytes = 1024, 1 << 20
	for name, c := range map[string]struct {
		padding    string
		runIDBytes int
		isRated    bool
	}{
		"escaped texts":        {"\x01", maxRunIDBytes, false},
		"plain texts":          {"<", maxRunIDBytes, false},
		"starts of plain keys": {"<", 0, true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			l, s := newLimitWithLongestSettings(), longestStarts()
			fill(l, func(i int) holder {
				return holder{Run: paddedText(i, c.padding, c.runIDBytes), Key: paddedText(i, c.padding, maxNameBytes), IsRated: c.isRated}
			})
			for _, h := range l.Holders {
				if h.IsRated {
					l.KeyStarts = setInMap(l.KeyStarts, h.Key, s)
				}
			}
			size := len(encodeAsStored(t, l))
			t.Logf("%d holders, %d bytes", len(l.Holders), size)
			require.Less(t, size, 16<<20-spareBytes)
		})
	}
}

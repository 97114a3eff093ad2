package notify

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

func TestOnlyASingleCommitIsNamed(t *testing.T) {
	t.Parallel()
	returned := Commit{ExecutionID: "a", ID: bson.NewObjectID()}
	inFlight := Commit{ExecutionID: "a", ID: returned.ID, IsInFlight: true}
	other := Commit{ExecutionID: "b", ID: bson.NewObjectID()}
	for name, tt := range map[string]struct {
		calls []Commit
		want  Commit
	}{
		"in flight":             {[]Commit{inFlight}, inFlight},
		"announced twice":       {[]Commit{inFlight, returned}, returned},
		"two commits":           {[]Commit{returned, other}, Commit{}},
		"around another commit": {[]Commit{inFlight, other, returned}, Commit{}},
		"after unnamed work":    {[]Commit{{}, returned}, Commit{}},
	} {
		m := emptyNotification()
		for _, commit := range tt.calls {
			m.addWork(1, commit)
		}
		require.Equal(t, tt.want, parseNotification(rawbson.MustMarshal(m.marshal())).commit, name)
	}
}

func TestChangeWakesOnlyItsWatchers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var woken []string
		n := &Notifier{subscribers: map[*subscriber]bool{{onNotify: func(float64, Commit) { woken = append(woken, "relay") }}: true}}
		n.watchers.byHash = map[uint32]map[*watcher]bool{}
		n.listening.Store(true)
		n.Watch("a", func() { woken = append(woken, "a") })
		stop := n.Watch("b", func() { woken = append(woken, "b") })
		receive := func(m notification) {
			n.passOnAndPause(t.Context(), []notification{parseNotification(rawbson.MustMarshal(m.marshal()))})
		}

		receive(notification{due: neverDue, topics: []uint32{hashTopic("c"), hashTopic("a")}})
		require.Equal(t, []string{"a"}, woken)

		stop()
		woken = nil
		n.Watch("d", func() { woken = append(woken, "prompt: "+map[bool]string{true: "yes", false: "no"}[n.IsPrompt()]) })
		receive(notification{due: neverDue, quiet: 50 * time.Millisecond})
		require.ElementsMatch(t, []string{"a", "prompt: no", "relay"}, woken, "a quiet period makes every watcher poll")
		require.True(t, n.IsPrompt())
	})
}

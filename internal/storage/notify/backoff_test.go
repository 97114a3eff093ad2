package notify

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// sendRepeatedly sends n notifications, each delay after it is allowed, and returns their quiet periods in milliseconds.
func sendRepeatedly(p *sendPacer, n int, delay time.Duration, sharded bool) (quiet []int64) {
	for range n {
		now := p.nextSendAt.Add(delay)
		quiet = append(quiet, p.beginSend(now, 10, func() bool { return sharded }).Milliseconds())
		p.endSend(now, nil)
	}
	return quiet
}

func TestSenderBacksOffOnlyUnderSustainedLoadBehindARouter(t *testing.T) {
	t.Parallel()
	var p sendPacer
	require.Equal(t, make([]int64, 20), sendRepeatedly(&p, 20, 0, false))
	require.Equal(t, make([]int64, 20), sendRepeatedly(&p, 20, 2*quietWakeInterval, true))

	p = sendPacer{}
	widening := append(make([]int64, sendsBeforeBackoff), 100, 200, 400, 800, 1000, 1000)
	require.Equal(t, widening, sendRepeatedly(&p, len(widening), 0, true))
	require.Equal(t, []int64{0}, sendRepeatedly(&p, 1, time.Second, true), "a pause ends the backoff")

	sendRepeatedly(&p, 20, 0, true)
	require.Zero(t, p.beginSend(p.nextSendAt, 9, func() bool { return true }), "so does a rate below ten calls per second")

	sendRepeatedly(&p, 20, 0, true)
	now := p.nextSendAt
	p.endSend(now, errors.New("lost"))
	require.Equal(t, minSendInterval, p.nextSendAt.Sub(now), "no listener knows of the quiet period")
}

func TestListenerWakesSubscribersDuringAQuietPeriod(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		announced any
		wakeups   int
	}{{200, 4}, {1000, 20}, {int64(1 << 62), 20}, {-1, 0}, {"x", 0}, {nil, 0}} {
		synctest.Test(t, func(t *testing.T) {
			wakeups := 0
			n := &Notifier{subscribers: map[*subscriber]bool{{func(float64) { wakeups++ }}: true}}
			n.pauseBetweenReads(t.Context(), announcedQuietPeriod(rawbson.MustMarshal(bson.D{{Key: "quiet_ms", Value: c.announced}})))
			require.Equal(t, c.wakeups, wakeups)
		})
	}
}

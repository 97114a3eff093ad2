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
		p.endSend(now, 10, nil)
	}
	return quiet
}

func TestSenderBacksOffOnlyUnderSustainedLoadBehindARouter(t *testing.T) {
	t.Parallel()
	var p sendPacer
	require.Equal(t, make([]int64, 20), sendRepeatedly(&p, 20, 0, false))
	require.Equal(t, make([]int64, 20), sendRepeatedly(&p, 20, 2*quietWakeInterval, true))

	p = sendPacer{}
	widening := append(make([]int64, minSustainedLoad/busySendInterval), 100, 200, 400, 800, 1000, 1000)
	require.Equal(t, widening, sendRepeatedly(&p, len(widening), 0, true))
	require.Equal(t, []int64{0}, sendRepeatedly(&p, 1, time.Second, true), "a pause ends the backoff")

	sendRepeatedly(&p, 20, 0, true)
	require.Zero(t, p.beginSend(p.nextSendAt, 9, func() bool { return true }), "so does a rate below ten calls per second")

	sendRepeatedly(&p, 20, 0, true)
	now := p.nextSendAt
	p.endSend(now, 10, errors.New("lost"))
	require.Equal(t, busySendInterval, p.nextSendAt.Sub(now), "no listener knows of the quiet period")
}

func TestAShortBurstOfSingleCallsIsNotSustainedLoad(t *testing.T) {
	t.Parallel()
	var p sendPacer
	began := time.Now()
	for now := began; now.Sub(began) < minSustainedLoad; now = p.nextSendAt {
		require.Zero(t, p.beginSend(now, 1, func() bool { return true }))
		p.endSend(now, 1, nil)
	}
	require.Equal(t, minQuietPeriod, p.beginSend(p.nextSendAt, 1, func() bool { return true }))
}

func TestASlowSendIsNotSustainedLoad(t *testing.T) {
	t.Parallel()
	var p sendPacer
	began := time.Now()
	p.beginSend(began, 1, func() bool { return true })
	p.endSend(began.Add(2*minSustainedLoad), 1, nil)
	require.Zero(t, p.beginSend(p.nextSendAt, 2, func() bool { return true }))
}

func TestListenerWakesSubscribersDuringAQuietPeriod(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		announced any
		wakeups   int
	}{{200, 4}, {1000, 20}, {int64(1 << 62), 20}, {-1, 0}, {"x", 0}, {nil, 0}} {
		synctest.Test(t, func(t *testing.T) {
			wakeups := 0
			n := &Notifier{subscribers: map[*subscriber]bool{{onNotify: func(float64, Commit) { wakeups++ }}: true}}
			n.pauseBetweenReads(t.Context(), 1, parseNotification(rawbson.MustMarshal(bson.D{{Key: "quiet_ms", Value: c.announced}})).quiet)
			require.Equal(t, c.wakeups, wakeups)
		})
	}
}

func TestPausesAreLongOnlyAfterSeveralCalls(t *testing.T) {
	t.Parallel()
	for count, want := range map[int][]time.Duration{1: {idleSendInterval, idleReadInterval}, 2: {busySendInterval, busyReadInterval}} {
		synctest.Test(t, func(t *testing.T) {
			var n Notifier
			began := time.Now()
			n.pacer.endSend(began, count, nil)
			n.pauseBetweenReads(t.Context(), count, 0)
			require.Equal(t, want, []time.Duration{n.pacer.nextSendAt.Sub(began), time.Since(began)})
		})
	}
}

// The Notifier has no collection, so a send would panic.
func TestNoNotificationDuringAShortWriteOrWhileBusy(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		notifier *Notifier
		write    time.Duration
	}{
		"short write": {&Notifier{}, earlyNotificationDelay - 1},
		"sending":     {&Notifier{sendLoopDone: make(chan struct{})}, time.Second},
		"pausing":     {&Notifier{pacer: sendPacer{nextSendAt: time.Now()}}, time.Second}, // the test's clock begins in the year 2000
	} {
		synctest.Test(t, func(t *testing.T) {
			stop := c.notifier.NotifyDuringWrite(1, Commit{})
			time.Sleep(c.write)
			stop()
			time.Sleep(time.Second)
			require.Zero(t, c.notifier.unsent.workCalls, name)
		})
	}
}

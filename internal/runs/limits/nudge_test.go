package limits

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// recordingNudger records "<limit> at <time since the test began>" for each send. The time is that of a synctest bubble.
type recordingNudger struct {
	nudger
	sentMu sync.Mutex
	sent   []string
}

func withNudger(t *testing.T, sendTakes time.Duration, test func(t *testing.T, n *recordingNudger)) {
	synctest.Test(t, func(t *testing.T) {
		n, began := new(recordingNudger), time.Now()
		n.sendNudge = func(limit string) {
			n.sentMu.Lock()
			n.sent = append(n.sent, fmt.Sprint(limit, " at ", time.Since(began)))
			n.sentMu.Unlock()
			time.Sleep(sendTakes)
		}
		test(t, n)
	})
}

// takeAfter returns the sends since its last call, once d has passed.
func (n *recordingNudger) takeAfter(d time.Duration) (sent []string) {
	time.Sleep(d)
	synctest.Wait()
	n.sentMu.Lock()
	defer n.sentMu.Unlock()
	sent, n.sent = n.sent, nil
	return sent
}

func TestNudgesOfOneLimitAreCoalesced(t *testing.T) {
	withNudger(t, 0, func(t *testing.T, n *recordingNudger) {
		for range 50 {
			n.Nudge("a")
			time.Sleep(900 * time.Microsecond)
		}
		n.Nudge("b")
		require.Equal(t, []string{"a at 0s", "a at 20ms", "a at 40ms", "b at 45ms", "a at 60ms"}, n.takeAfter(time.Hour))
	})
}

func TestNudgeDuringASendIsSentAfterIt(t *testing.T) {
	withNudger(t, time.Second, func(t *testing.T, n *recordingNudger) {
		n.Nudge("a")
		require.Equal(t, []string{"a at 0s"}, n.takeAfter(0))
		n.Nudge("a")
		n.Nudge("a")
		n.Nudge("b")
		require.Equal(t, []string{"b at 0s", "a at 1s"}, n.takeAfter(time.Hour))
	})
}

func TestFlushSendsPendingNudgesAtOnce(t *testing.T) {
	withNudger(t, 0, func(t *testing.T, n *recordingNudger) {
		require.NoError(t, n.Flush(t.Context()))
		n.Nudge("a")
		require.Equal(t, []string{"a at 0s"}, n.takeAfter(0))
		n.Nudge("a")
		n.Nudge("b")
		require.NoError(t, n.Flush(t.Context()))
		require.ElementsMatch(t, []string{"a at 0s", "b at 0s"}, n.sent)

		n.sent = nil
		n.Nudge("a")
		require.Equal(t, []string{"a at 20ms"}, n.takeAfter(time.Hour), "later nudges pause again")
	})
}

func TestFlushWaitsForASendUntilItsContextEnds(t *testing.T) {
	withNudger(t, time.Minute, func(t *testing.T, n *recordingNudger) {
		began := time.Now()
		n.Nudge("a")
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		require.ErrorIs(t, n.Flush(ctx), context.DeadlineExceeded)
		require.NoError(t, n.Flush(t.Context()))
		require.Equal(t, time.Minute, time.Since(began))
	})
}

func TestFlushDoesNotWaitForLaterNudges(t *testing.T) {
	withNudger(t, time.Second, func(t *testing.T, n *recordingNudger) {
		began := time.Now()
		n.Nudge("a")
		time.AfterFunc(time.Second/2, func() { n.Nudge("a") })
		require.NoError(t, n.Flush(t.Context()))
		require.Equal(t, time.Second, time.Since(began))
		require.Equal(t, []string{"a at 0s", "a at 1s"}, n.takeAfter(time.Hour))
	})
}

func TestInterceptedNudgesAreSentOnlyIfNobodyReceivedThem(t *testing.T) {
	withNudger(t, 0, func(t *testing.T, n *recordingNudger) {
		nudged, stop := n.interceptNudges("a")
		n.Nudge("a")
		n.Nudge("a")
		n.Nudge("b")
		require.Len(t, nudged, 2)
		<-nudged
		<-nudged
		stop()
		require.Equal(t, []string{"b at 0s"}, n.takeAfter(time.Second))

		_, stop = n.interceptNudges("a")
		n.Nudge("a")
		require.Empty(t, n.takeAfter(time.Second))
		stop()
		require.Equal(t, []string{"a at 2s"}, n.takeAfter(time.Second))
	})
}

func TestLaterInterceptTakesOverTheNudges(t *testing.T) {
	withNudger(t, 0, func(t *testing.T, n *recordingNudger) {
		_, stopFirst := n.interceptNudges("a")
		n.Nudge("a")
		nudged, stopSecond := n.interceptNudges("a")
		stopFirst()
		require.Len(t, nudged, 1)
		require.Empty(t, n.takeAfter(time.Second))
		stopSecond()
		require.Equal(t, []string{"a at 1s"}, n.takeAfter(time.Second))
	})
}

func TestListenerIsSignalledAfterASend(t *testing.T) {
	withNudger(t, time.Second, func(t *testing.T, n *recordingNudger) {
		sent := make(chan struct{}, 1)
		stop, began := n.listenForSends(sent), time.Now()
		n.Nudge("a")
		<-sent
		require.Equal(t, time.Second, time.Since(began))

		stop()
		n.Nudge("a")
		require.NoError(t, n.Flush(t.Context()))
		require.Empty(t, sent)
	})
}

func TestDirectPassReplacesStoredNudgesUntilItFails(t *testing.T) {
	withNudger(t, 0, func(t *testing.T, n *recordingNudger) {
		started := make(chan string, 10)
		outcomes := make(chan error)
		defer n.passDirectly(func(limit string, _ <-chan struct{}) error {
			started <- limit
			return <-outcomes
		})()

		n.Nudge("a")
		n.Nudge("a") // the first pass does not receive it, so a second one follows
		require.NoError(t, n.Flush(t.Context()))
		outcomes <- nil
		outcomes <- errNeedsLease
		require.Equal(t, []string{"a at 0s"}, n.takeAfter(directPassPause/2))

		n.Nudge("a")
		n.Nudge("b")
		outcomes <- nil
		require.Equal(t, []string{"a at 500ms"}, n.takeAfter(directPassPause/2))

		n.Nudge("a")
		outcomes <- nil
		require.Empty(t, n.takeAfter(time.Hour))
		require.Equal(t, []string{"a", "a", "b", "a"}, []string{<-started, <-started, <-started, <-started})
	})
}

func TestEndOfDirectPassesWaitsForThemAndStoresTheRemainingNudge(t *testing.T) {
	withNudger(t, 0, func(t *testing.T, n *recordingNudger) {
		stop := n.passDirectly(func(string, <-chan struct{}) error {
			time.Sleep(time.Second)
			return nil
		})
		n.Nudge("a")
		n.Nudge("a")

		stop()

		require.NoError(t, n.Flush(t.Context()))
		require.Equal(t, []string{"a at 1s"}, n.sent)
	})
}

func TestDirectPassesContinueOnAnotherServerOfTheProcess(t *testing.T) {
	withNudger(t, 0, func(t *testing.T, n *recordingNudger) {
		servers := make(chan string, 1)
		defer n.passDirectly(func(string, <-chan struct{}) error { servers <- "running"; return nil })()
		n.passDirectly(func(string, <-chan struct{}) error { servers <- "stopped"; return nil })()

		n.Nudge("a")

		require.Equal(t, "running", <-servers)
	})
}

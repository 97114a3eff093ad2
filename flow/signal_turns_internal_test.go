package flow

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestSendTurnsGoInOrderAndBoundTheWait(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var turns sendTurns
		began := time.Now()
		events := make(chan string, 10)
		send := func(ctx context.Context, name, id string, takes time.Duration) {
			go func() {
				err := turns.take(ctx, id, time.Minute, func() error {
					events <- fmt.Sprint(name, " at ", time.Since(began))
					time.Sleep(takes)
					return nil
				})
				if err != nil {
					events <- fmt.Sprint(name, " at ", time.Since(began), ": ", err)
				}
			}()
			synctest.Wait()
		}
		impatient, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()

		send(t.Context(), "first", "a", 2*time.Second)
		send(impatient, "impatient", "a", 0)
		send(t.Context(), "second", "a", time.Second)
		send(t.Context(), "stuck", "a", time.Hour)
		send(t.Context(), "last", "a", 0)
		send(t.Context(), "other run", "b", 0)
		time.Sleep(2 * time.Hour)

		for _, want := range []string{
			"first at 0s", "other run at 0s", "impatient at 1s: context deadline exceeded", "second at 2s", "stuck at 3s", "last at 1m0s",
		} {
			require.Equal(t, want, <-events)
		}
		require.Empty(t, events)
		turns.mu.Lock()
		defer turns.mu.Unlock()
		require.Empty(t, turns.byRunID)
	})
}

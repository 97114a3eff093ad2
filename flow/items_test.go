package flow_test

import (
	"context"
	"fmt"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/execstore/mongostore/flow"
)

const movedItem = `workflow "w" has changed the order of its items, so another item reaches the call `

// prices has the results of a Map as an effect, after a wait. The call for an item is named by nameOf.
func (s *rewindSaga) prices(items []string, nameOf func(i int, item string) string) call {
	return func(c *flow.Context) error {
		prices, err := flow.Map(c, "prices", items, 2, func(c *flow.Context, i int, item string) (string, error) {
			return flow.Step(c, "price "+nameOf(i, item), func(context.Context) (string, error) { return "$" + item, nil })
		})
		if err != nil {
			return err
		}
		return inOrder(awaitParcel, s.step(fmt.Sprint(items, prices)))(c)
	}
}

func byIndex(i int, _ string) string   { return strconv.Itoa(i) }
func byItem(_ int, item string) string { return item }

func TestItemNeverGetsAnotherItemsResult(t *testing.T) {
	rewindTest(t, func(_ *testing.T, s *rewindSaga) {
		s.begin(s.prices([]string{"a", "b"}, byIndex))

		s.deploy(s.prices([]string{"b", "a"}, byIndex))
		s.signal("shipped")
		s.requireBlocked(movedItem + `"step price `)

		s.deploy(s.prices([]string{"a", "b"}, byIndex))
		s.advance(time.Minute)
		s.requireOutcome("DONE", "[a b] [$a $b]")
	})
}

func TestItemsMayMoveIfTheirCallsAreNamedAfterThem(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		s.begin(s.prices([]string{"a", "b"}, byItem))

		s.deploy(alternately(s.prices([]string{"a", "b"}, byItem), s.prices([]string{"b", "a"}, byItem)))
		s.signal("shipped")

		s.requireNoAlert("DONE", "[b a] [$b $a]")
	})
}

func forEachOf[T any](items []T, limit int, body func(i int, item T) call) call {
	return func(c *flow.Context) error {
		return flow.ForEach(c, items, limit, func(c *flow.Context, i int, item T) error { return body(i, item)(c) })
	}
}

func TestForEachDoesNotPayAnItemTwice(t *testing.T) {
	type payee struct{ name string }
	type shape = func(s *rewindSaga, items ...string) call
	pay := func(s *rewindSaga, i int, item string) call {
		return inOrder(func(c *flow.Context) error {
			return flow.Do(c, fmt.Sprint("pay ", i), func(ctx context.Context) error { return s.serve(ctx, item) })
		}, sleepFor(fmt.Sprint(i), time.Hour))
	}
	rewindVariants(t, map[string]shape{
		"plain": func(s *rewindSaga, items ...string) call {
			return forEachOf(items, 1, func(i int, item string) call { return pay(s, i, item) })
		},
		"unexported field": func(s *rewindSaga, items ...string) call {
			return forEachOf([]*payee{{items[0]}, {items[1]}}, 1, func(i int, p *payee) call { return pay(s, i, p.name) })
		},
		"unexported array": func(s *rewindSaga, items ...string) call {
			type account struct{ id [1]byte }
			accounts := []account{{[1]byte([]byte(items[0]))}, {[1]byte([]byte(items[1]))}}
			return forEachOf(accounts, 1, func(i int, a account) call { return pay(s, i, string(a.id[:])) })
		},
		"not encodable": func(s *rewindSaga, items ...string) call {
			type job struct {
				*time.Time // its MarshalJSON panics
				Name       string
			}
			return forEachOf([]job{{nil, items[0]}, {nil, items[1]}}, 1, func(i int, j job) call { return pay(s, i, j.Name) })
		},
		"in a Parallel": func(s *rewindSaga, items ...string) call {
			return forEachOf(items, 1, func(i int, item string) call { return inParallel(pay(s, i, item)) })
		},
		"outer items": func(s *rewindSaga, items ...string) call {
			return forEachOf(items, 1, func(i int, item string) call {
				return forEachOf([]int{0}, 1, func(int, int) call { return pay(s, i, item) })
			})
		},
		"inner items": func(s *rewindSaga, items ...string) call {
			return forEachOf([]int{0}, 1, func(int, int) call {
				return forEachOf(items, 1, func(i int, item string) call { return pay(s, i, item) })
			})
		},
	}, func(_ *testing.T, s *rewindSaga, code shape) {
		s.begin(code(s, "a", "b"))

		s.deploy(code(s, "b", "a"))
		s.advance(time.Hour)

		s.requireBlocked(movedItem+`"step pay 0"`, "a")
	})
}

func TestItemDoesNotTakeOverAnotherItemsUnfinishedCall(t *testing.T) {
	type unfinished struct {
		body    func(s *rewindSaga, i int) call
		effects []string
	}
	rewindVariants(t, map[string]unfinished{
		"failed attempt": {func(s *rewindSaga, i int) call { return s.request(fmt.Sprint(i)) }, []string{"0"}},
		"wait":           {func(*rewindSaga, int) call { return awaitParcel }, nil},
	}, func(_ *testing.T, s *rewindSaga, tc unfinished) {
		code := func(items ...string) call {
			return forEachOf(items, 1, func(i int, _ string) call { return tc.body(s, i) })
		}
		s.loseReplies("0")
		s.begin(code("a", "b"))

		s.deploy(code("b", "a"))
		s.clock.Advance(time.Minute)
		s.signal("shipped")

		s.requireBlocked(movedItem, tc.effects...)
	})
}

// The branch that would notice the order is held back until the other has ended, as if it had not been scheduled yet.
func TestNewCallBelongsToTheItemOfTheDryRun(t *testing.T) {
	rewindVariant(t, func(_ *testing.T, s *rewindSaga) {
		var otherHasEnded sync.WaitGroup
		pay := func(i int, item string) call {
			return func(c *flow.Context) error {
				return flow.Do(c, fmt.Sprint("pay ", i), func(ctx context.Context) error { return s.serve(ctx, item) })
			}
		}
		s.beginAndFreezeIn("b", forEachOf([]string{"a", "b"}, 1, pay))
		otherHasEnded.Add(1)
		swapped := forEachOf([]string{"b", "a"}, 2, func(i int, item string) call {
			return func(c *flow.Context) error {
				if i == 0 {
					otherHasEnded.Wait()
				} else {
					defer otherHasEnded.Done()
				}
				return pay(i, item)(c)
			}
		})

		s.deploy(alternately(forEachOf([]string{"a", "b"}, 2, pay), swapped))
		s.drain(s.e)

		s.requireBlocked(movedItem+`"step pay 1"`, "a", "b")
	})
}

func TestItemsThatHaveChangedOrCannotBeEncodedDoNotBlockTheRun(t *testing.T) {
	type withTip struct{ Cents, Tip int }
	sleeps := func(i int) call { return sleepFor(fmt.Sprint(i), time.Hour) }
	bills := forEachOf([]centsBill{{1}, {2}}, 2, func(i int, _ centsBill) call { return sleeps(i) })
	funcs := forEachOf([]call{sleeps(0), sleeps(1), nil}, 3, func(i int, _ call) call { return sleeps(i) })
	rewindVariants(t, map[string][2]call{
		"added field": {bills, forEachOf([]withTip{{1, 0}, {2, 0}}, 2, func(i int, _ withTip) call { return sleeps(i) })},
		"new nesting": {bills, forEachOf([]centsBill{{2}, {1}}, 1, func(i int, _ centsBill) call { return []call{bills, inOrder()}[i] })},
		"functions":   {funcs, funcs},
	}, func(_ *testing.T, s *rewindSaga, code [2]call) {
		s.begin(code[0])

		s.deploy(code[1])
		s.advance(time.Hour)

		s.requireNoAlert("DONE")
	})
}

package main

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// newCustomerFamilies has the finished runs "ann" and "bob". Each has a child "NAME/order", which has a child in the queue "billing". The
// first two generations have the label customer=NAME. The family "eve" is like them, but its root was terminated while the order waited.
func newCustomerFamilies(t *testing.T) *bankShop {
	t.Helper()
	s := newBankShop(t)
	s.setUp(t)
	order := flow.Register(s.orders, "labelled order", func(c *flow.Context, name string) (int, error) {
		c.SetLabel("customer", name)
		return s.executeOrder(c, purchase{HasInvoice: true})
	})
	account := flow.Register(s.orders, "account", func(c *flow.Context, name string) (int, error) {
		return flow.RunChild(c, order, name+"/order", name)
	})
	for _, name := range []string{"ann", "bob", "eve"} {
		_, err := account.Start(t.Context(), name, name, flow.StartOptions{Labels: map[string]string{"customer": name}})
		require.NoError(t, err)
	}
	s.runFor(t, 0)
	s.ship(t, []string{"ann/order", "bob/order"})
	require.NoError(t, s.orders.Terminate(t.Context(), "eve", "fraud"))
	s.runFor(t, 0)
	return s
}

// requireErased checks which of the families are left in any collection.
func (s *bankShop) requireErased(t *testing.T, erased, kept string) {
	t.Helper()
	text := s.databaseAsText(t)
	require.NotRegexp(t, `\b`+erased+`\b`, text)
	all, _ := s.readRuns(t)
	require.Subset(t, all, []string{kept, kept + "/order", kept + "/order/invoice"})
	s.requireRun(t, "show -flow "+kept+"/order", exitOK, "action charge  recorded")
}

func TestErasePreviewListsDescendantsAndChangesNothing(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newCustomerFamilies(t)
	before := s.databaseAsText(t)
	preview := s.requireRun(t, "erase ann", exitDryRun, "deleted permanently, with all descendants (3 runs in all)")
	require.Equal(t, "-flow ann\n-flow ann/order\n-queue billing ann/order/invoice\n", preview.out)
	runs := []map[string]any{{"queue": "", "id": "ann"}, {"queue": "", "id": "ann/order"}, {"queue": "billing", "id": "ann/order/invoice"}}
	require.Equal(t, runs, s.requireRun(t, "erase ann -json", exitDryRun).jsonLines(t)[:3])
	require.Equal(t, before, s.databaseAsText(t))

	result := map[string]any{"action": "erase", "found": 1.0, "done": 1.0}
	require.Equal(t, append(runs, result), s.requireRun(t, "erase ann -json -yes", exitOK).jsonLines(t))
	s.requireErased(t, "ann", "bob")
	s.requireRefusal(t, "erase ann", exitNotFound, "not found")
}

func TestEraseByLabel(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newCustomerFamilies(t)
	s.stdin = s.requireRun(t, "list -flow -label customer=ann -ids", exitOK).out
	require.Equal(t, "ann\nann/order\n", s.stdin)
	r := s.requireRun(t, "erase -", exitDryRun, "(3 runs in all)")
	require.Equal(t, "-flow ann\n-flow ann/order\n-queue billing ann/order/invoice\n", r.out)
	s.requireRun(t, "erase - -yes", exitOK, "2 of 2 runs")
	s.requireErased(t, "ann", "bob")

	s.stdin = "bob/order\nbob\n"
	s.requireRun(t, "erase - -yes", exitOK, "2 of 2 runs")
	s.requireErased(t, "bob", "eve")
}

func TestEraseRefusesOnlyTheFamilyWithAnUnfinishedRun(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newCustomerFamilies(t)
	s.requireRefusal(t, "erase eve", exitProblemFound, "eve/order", "is WAITING", "cannot erase run eve")
	s.requireRun(t, "erase eve ann -yes", exitProblemFound, "is WAITING", "1 of 1 run")
	s.requireErased(t, "ann", "eve")

	s.requireRun(t, "terminate eve/order -yes", exitOK)
	s.catchUp(t)
	s.requireRun(t, "erase eve -yes", exitOK, "1 of 1 run")
	s.requireErased(t, "eve", "bob")
}

func TestEraseOfAnUnknownIDChangesNothing(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newCustomerFamilies(t)
	before := s.databaseAsText(t)
	s.requireRefusal(t, "erase absent", exitNotFound, "absent", "not found")
	s.requireRefusal(t, "erase ann/order/invoice", exitNotFound, "-queue billing")
	require.Empty(t, s.requireRun(t, "erase ann absent -yes", exitNotFound, "run absent not found").out)
	require.Equal(t, before, s.databaseAsText(t))
}

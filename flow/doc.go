// Package flow runs Go functions that survive crashes, deploys and days of waiting. It needs only a
// mongostore.Store, on a standalone server, a replica set or a sharded cluster.
//
//	e, err := flow.New(store, flow.Options{Strict: true})
//	charge := flow.RegisterAction(e, "charge", bank.Charge, bank.Refund)
//	order := flow.Register(e, "order", func(c *flow.Context, in Order) (Shipment, error) {
//		if _, err := charge.Do(c, "charge", in.Total); err != nil {
//			return Shipment{}, err
//		}
//		return flow.WaitForSignal[Shipment](c, "shipped", 48*time.Hour) // after an error, the engine refunds
//	})
//	go e.Run(ctx) // in any number of processes
//	run, err := order.Start(ctx, "order-42", in)
//	err = e.Signal(ctx, "order-42", "shipped", parcel, webhookID)
//	shipment, err := run.Result(ctx)
//
// A workflow is a function, and a run is one execution of it. Each call that the function makes to this package stores
// its result as a checkpoint, under the call's name. To continue a run, an engine replays the function from the top, and
// each call that has a checkpoint returns the stored result. So I/O and random numbers belong in steps, and [Now] reads the clock.
//
// An [Action] is a step that the engine undoes if the function returns an error, unless [Keep] has followed it.
//
// Once all its branches have to wait, a run is suspended: runtime.Goexit ends the function, and the run holds no goroutine until
// it is woken. A shutdown, a lost lease and a database error end the function in the same way, so no call returns them as errors.
// Deferred functions run each time, and also after a panic, but any calls that they then make to this package do nothing.
//
// With [Options.Strict], each replay is preceded by a dry run, which executes no step. The run is blocked if a deploy has hidden a stored
// call, or would lose part of a stored value. Without that option or after [Engine.Rewind], the engine may make dry runs for a cancelled
// run. In those, calls without a checkpoint do nothing, and return a zero value, true or ErrCancelled.
//
// A bug blocks a run instead of failing it. The run is retried until a deploy fixes the bug, and
// [Engine.Describe] shows the cause. These are bugs: a panic in the function, a name that is used twice, an
// invalid argument, a stored value that does not decode, and a [Context] that is used in a step or concurrently.
//
// [Map], [StartChild] and [Select] run and race work. [Emit] and [Engine.Stream] pass tokens or progress to other processes.
// [Context.SetState] shows a run's state to [Engine.State], and [Answer] replies to [Engine.Ask].
// [StartOptions] delay a run and limit its duration. [Version], [Context.HasCall] and [Engine.CheckReplay] help with a deploy.
//
// A [Limit] caps the concurrency and the rate of runs and steps across processes, in total and per key, and orders them.
// A [Code] lets a workflow recognize why a step has failed. Package flow/cron has schedules that can change at run time.
//
// Run IDs, names and signal keys are UTF-8 without NUL, of at most 1,024 bytes.
//
// docs/flow.md is the tutorial, and docs/flow-reference.md links to a guide for each topic.
package flow

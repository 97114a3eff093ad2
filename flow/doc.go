// Package flow runs Go functions that survive crashes, deploys and days of waiting. It needs only MongoDB: a standalone server, a replica
// set or a sharded cluster.
//
//	store, err := mongostore.Connect(ctx, uri, mongostore.Config{Database: "shop"})
//	e, err := flow.New(store, flow.Options{})
//	order := flow.Register(e, "order", func(c *flow.Context, cents int) (string, error) {
//		return flow.Step(c, "charge", func(ctx context.Context) (string, error) {
//			receipt, err := bank.Charge(ctx, cents, flow.IdempotencyKey(ctx))
//			if errors.Is(err, bank.ErrDeclined) {
//				return "", mongostore.Permanent(err) // any other error is retried
//			}
//			return receipt, err
//		})
//	})
//	go e.Run(ctx) // after Register, in any number of processes; also creates the collections
//	run, err := order.Start(ctx, "order-42", 1999)
//	receipt, err := run.Result(ctx) // waits
//
// A workflow is a function, and a run is one execution of it. Each [Step] stores its result as a checkpoint, under the step's name. To
// continue a run after a wait or a crash, an engine replays the function from the top, and each call that has a checkpoint returns the
// stored result.
//
// # Rules of determinism
//
//   - Put I/O and random numbers into steps, and read the clock with [Now]. Code outside steps executes again on every replay.
//   - Pass [IdempotencyKey] to the service that a step calls. The step executes again after an error or a crash.
//   - Return data from a step. Do not assign it to an outer variable, because a replay skips the step's function.
//   - Give each step a unique name, and make the calls in a fixed order. Sort the keys of a Go map before you range over them.
//   - Use a [Context] only in the goroutine that received it, and never inside a step.
//   - Check the error of every call, because it may be [ErrCancelled].
//   - Do not undo effects in a defer. Deferred functions also run whenever the run is suspended.
//
// A bug, such as a panic outside a step, blocks the run until a deploy fixes it. [Engine.Describe] shows the cause.
//
// # Main names
//
//   - [RegisterAction] adds a step that the engine undoes if the run fails or is cancelled.
//   - [Sleep], [WaitForSignal] and [Select] wait without holding a goroutine.
//   - [Map] and [StartChild] run work concurrently. A [Limit] caps concurrency and rates across processes.
//   - [Engine.Signal], [Engine.Ask], [Engine.State] and [Engine.Stream] communicate with a run, and [Engine.Cancel] stops it.
//   - [Engine.List] finds runs, and [Engine.Describe] shows what one has done.
//   - A deploy that would change what a run has done blocks that run. See [Version], [Context.HasCall] and [Engine.CheckReplay].
//   - [Workflow.Schedule] and package flow/cron start runs on a schedule.
//
// Run IDs, names and signal keys are UTF-8 without NUL, of at most 1,024 bytes.
//
// docs/flow.md is the tutorial. The directory docs/flow has a guide for each topic.
package flow

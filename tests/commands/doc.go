// Package commands tests the commands that the execution store and its relay send: their number, their query
// plans and their durability, also on a slow server. The results of the calls are the subject of tests/store.
package commands

package flowmodel

import "context"

func (x *replay) emitItems(context.Context, *effect) error { return nil }

func (s *treeScenario) checkStream(storedRun, treeRecord) {}
